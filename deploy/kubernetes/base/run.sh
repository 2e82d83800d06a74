#!/bin/sh
# Runs the experiment, or resumes it from its last checkpoint. Arguments are those of `fedgen run`.
file=$(dirname "$0")/experiment.toml
folder=${RUNS:-/runs}/$(sha256sum "$file" | cut -c 1-12) # each experiment has its own
if [ -f "$folder/resolved.toml" ]; then
    fedgen resume "$folder" "$@"
else
    fedgen run "$file" --out "$folder" "$@"
fi
code=$?
# A degraded run has finished too. KubeRay would treat any exit code but 0 as a failure, and retry the job.
[ "$code" -eq 3 ] && code=0
exit "$code"
