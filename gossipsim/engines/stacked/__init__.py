"""The engine "stacked": one forward and backward pass for many nodes.

On a CPU, `auto` can stack:

- linear layers, products with a vector, activations, reshapes, max-pooling, and norms without weights;
- cross-entropy, logistic and squared losses, and sums and means over all entries;
- elementwise optimizers, and built-in ones that declare it;
- in-place operations on intermediate results, but not on parameters, batches, and results with another view.

It uses the loop for convolutions, norms with weights, dropout, random draws and unused parameters. A requested
`stacked` includes convolutions and norms with weights.

On a GPU, `auto` also stacks convolutions, all norms, attention, dropout, custom losses, bfloat16 and Muon. With
DataLoaders and random transforms, each node draws the same samples and transforms as in the loop.

`RandomCrop`, `RandomFlip`, `RandomShift` and `Cutout` run on the GPU for all nodes at once. Other augmentations run
node by node. The loop remains for:

- blocks of fewer than four nodes, and loaders whose batches differ in size between the nodes in most steps
  (`drop_last=True` avoids that);
- inputs with several entries, `collate`, `training_step`, and transforms with their own generator;
- recurrent layers, dropout inside attention, and fused optimizers.
"""
