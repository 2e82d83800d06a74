"""The snapshot of the user's project, as a process that is no fresh fork of the driver receives and installs it.

`snapshot` has the record and the order of its installation, `files` unpacks the project's files, `imports` serves its
modules, and `variables` compares and sets module variables. `fedgen.server.pools.project` takes the snapshot.
"""
