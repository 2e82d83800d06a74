"""Takes the snapshot of the user's project that `fedgen.clients.project` installs in other processes.

`snapshot` assembles it once per run or study, from `files`, `variables` and `environment`. They go by the project's
`layout`, the `usage` of its modules, and the `mentions` of files in its code. `credentials` stay behind.
"""
