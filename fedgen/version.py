"""The version of fedgen."""

__version__ = "0.13.0"

PROTOCOLS = {
    "0.1": 2,
    "0.2": 3,
    "0.3": 4,
    "0.4": 5,
    "0.5": 6,
    "0.6": 7,
    "0.7": 8,
    "0.8": 9,
    "0.9": 10,
    "0.10": 11,
    "0.11": 12,
    "0.12": 13,
    "0.13": 14,
}
"""Major and minor version -> the protocol between a server and its sites; a new protocol needs a new version.

An offer has every key of the experiment, so a version with new keys has a new protocol.
"""

PROTOCOL = PROTOCOLS[__version__.rpartition(".")[0]]
