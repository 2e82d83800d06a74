"""Takes the snapshot of the user's project that `fedgen.clients.project` installs in other processes.

`snapshot` assembles it once per run or study, from `files`, `variables` and `environment`. `credentials` recognises
what stays behind, and `baseline` finds the variables that the script has changed.
"""
