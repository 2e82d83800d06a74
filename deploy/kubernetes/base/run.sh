#!/bin/sh
# Runs or resumes the experiment, or its study if it has a [sweep]. Arguments are those of `fedgen run` or `fedgen sweep`.
file=$(dirname "$0")/experiment.toml
folder=${RUNS:-/runs}/$(sha256sum "$file" | cut -c 1-12) # each experiment has its own
if grep -Eq '^[[:space:]]*(\[+[[:space:]]*sweep[[:space:]]*[].]|sweep[[:space:]]*[.=])' "$file"; then
    # Earlier versions wrote the first run of a study to $folder itself.
    # runtime.workers sizes the cluster for a single run. With so many each, the runs of a study would take turns.
    fedgen sweep "$file" --out "$folder-study" "$@" --set "runtime.workers=${WORKERS_PER_RUN:-auto}"
elif [ -f "$folder/resolved.toml" ]; then
    fedgen resume "$folder" "$@"
else
    fedgen run "$file" --out "$folder" "$@"
fi
code=$?
# A degraded run has finished too. KubeRay would treat any exit code but 0 as a failure, and retry the job.
[ "$code" -eq 3 ] && code=0
exit "$code"
