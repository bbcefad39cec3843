"""The engine "stacked": one forward and backward pass for many nodes.

It equals the loop up to rounding. `auto` selects it on a GPU; on a CPU it must be requested.

It stacks the operations that `torch.vmap` supports, including convolutions, all norms, attention and custom losses, and
also dropout, bfloat16 and Muon. With DataLoaders, each node draws the same samples as in the loop. On a GPU, it also
draws the same random transforms; on a CPU these need the loop.

`RandomCrop`, `RandomFlip`, `RandomShift` and `Cutout` run for all nodes at once. Other augmentations run node by node.
`auto` keeps the loop for:

- blocks of fewer than four nodes, and loaders whose batches differ in size between the nodes in most steps
  (`drop_last=True` avoids that);
- inputs with several entries, `collate`, `training_step`, and transforms with their own generator;
- recurrent layers, dropout inside attention, and fused optimizers.
"""
