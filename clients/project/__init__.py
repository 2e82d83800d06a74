"""The snapshot of the user's project, as a process that is no fresh fork of the driver receives and installs it.

`snapshot` has the record and the order of its installation. `files` unpacks the project into a `private_folder`.
`imports` serves its modules, under an `import_guard`. `adoption` gives the module `variables` the driver's values,
except for the `node_values`. `fedgen.server.pools.project` takes the snapshot.
"""
