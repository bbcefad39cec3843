strategy: GradientTracking
nodes: 8
model:
  hidden: [32, 32]
optimizer:
  _target_: torch.optim.Adam
  _partial_: true
  lr: 0.01
seeds: [0, 1]
