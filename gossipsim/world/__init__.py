"""Which rows this process hosts, and the only way to bring a row from elsewhere.

Rows and their hosts
    world                which process hosts which rows, and their exchanges
    columns              long rows in blocks
    collectives          sums from single messages
    byte_transfer        bytes to and from rank 0, a piece at a time
    hosting              which nodes' data a process loads

Transports
    transport            their interface
    shared_memory        on one machine
    group_transport      over gloo and NCCL
    gloo_waits           waits for gloo while the job advances
    receives_ahead       posts receives of gloo before their messages are known
    parameter_exchange   a plain exchange, as the baseline of benchmarks

Starting ranks
    launcher             local ranks
    forks                the one place that forks
    rendezvous           how ranks connect
    agent                torchrun on machines that know only their head
    job_store            the store of a torchrun job
    process_group        joins a process group
    loopback             explains a failed connection to a loopback address
    processes            threads of a process, and whether others run
    memory_budget        a process's share of the memory

Stopping and failing
    stopping             stops after a common round
    timeout              when a job is stuck
    failure              describes a failure

GPUs
    gpus                 their number and settings
    attention            reproducible attention on GPUs
    rank_devices         the device of each rank

Trying other people's code
    isolation            calls it in a fork, if a check needs one
    communication_trial  finds out whether it communicates
"""

from gossipsim.world.transport import PeerLost, Transport
from gossipsim.world.world import World

__all__ = ["PeerLost", "Transport", "World"]
