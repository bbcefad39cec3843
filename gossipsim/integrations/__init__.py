"""Gossip instead of DDP in training frameworks. Import the module of yours:

accelerate      prepare(accelerator, model, optimizer, ...)
transformers    GossipTrainer
lightning       GossipStrategy, FabricGossipStrategy
"""
