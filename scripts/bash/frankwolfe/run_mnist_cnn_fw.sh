#!/usr/bin/env bash
# launch/frankwolfe_mnist_cnn.sh under its name in gossip-fw-bench.
exec bash "$(dirname "$0")/../../../launch/frankwolfe_mnist_cnn.sh" "$@"
