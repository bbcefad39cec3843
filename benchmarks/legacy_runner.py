"""`python -m benchmarks.legacy_runner`: `gossipsim.legacy_runner` under its name in gossip-fw-bench."""

from gossipsim.legacy_runner import main

if __name__ == "__main__":
    main()
