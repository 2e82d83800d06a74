#!/bin/bash
# A run or a study on several nodes: sbatch deploy/slurm/fedgen.sbatch EXPERIMENT.toml FOLDER [--set KEY=VALUE ...]
# With GPUs, and a head that has none, as a heterogeneous job (deploy/slurm/README.md):
#   sbatch --nodes=1 --mem=160G : --nodes=2 --gpus-per-node=4 --cpus-per-task=16 --mem=256G deploy/slurm/fedgen.sbatch ...
# A study whose runs are shared among jobs: sbatch --nodes=1 --array=1-8 deploy/slurm/fedgen.sbatch STUDY.toml FOLDER
# Both paths, the data directory and the environment with fedgen are on a file system that all nodes share.
#SBATCH --job-name=fedgen
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

set -euo pipefail
experiment=${1:?usage: sbatch fedgen.sbatch EXPERIMENT.toml FOLDER}
folder=${2:?usage: sbatch fedgen.sbatch EXPERIMENT.toml FOLDER}

refuse() {
    echo "fedgen.sbatch: $*" >&2
    exit 2
}

# The first job array decides how a study is divided, so that a task which is submitted again alone has the same share.
choose_part() {
    local first=$SLURM_ARRAY_TASK_MIN step=${SLURM_ARRAY_TASK_STEP:-1} earlier
    parts=$SLURM_ARRAY_TASK_COUNT
    earlier=$(find "$folder" -maxdepth 1 -name 'part-*' 2> /dev/null | wc -l) || true
    if [ ! -f "$folder/array" ]; then
        local last=$((first + (parts - 1) * step))
        if ((${SLURM_ARRAY_TASK_MAX:-$last} != last || (earlier > 0 && (parts == 1 || parts < earlier)))); then
            refuse "this job array does not show how $folder is divided; submit the whole array, such as --array=1-8"
        fi
        mkdir -p "$folder"
        echo "$first $step $parts" > "$folder/array.$SLURM_ARRAY_TASK_ID"
        mv "$folder/array.$SLURM_ARRAY_TASK_ID" "$folder/array"
    fi
    read -r first step parts < "$folder/array"
    number=$(((SLURM_ARRAY_TASK_ID - first) / step + 1))
    local array="--array=$first-$((first + (parts - 1) * step)):$step"
    if ((SLURM_ARRAY_TASK_ID != first + (number - 1) * step || number < 1 || number > parts)); then
        refuse "$folder is divided by $array, which has no task $SLURM_ARRAY_TASK_ID; submit its tasks, or name a new folder"
    fi
    if ((SLURM_ARRAY_TASK_COUNT != parts)); then
        echo "note: $folder is divided by $array; this task executes part $number of $parts" >&2
    fi
}

number= # of this job's part of a study
# Start a study if the file has a [sweep] table, and otherwise a run. Repeating the command resumes it.
if grep -Eq '^[[:space:]]*(\[+[[:space:]]*sweep[[:space:]]*[].]|sweep[[:space:]]*[.=])' "$experiment"; then
    launch=(fedgen sweep "$experiment" --out "$folder" "${@:3}")
    if [ -n "${SLURM_ARRAY_TASK_ID:-}" ]; then # each job of an array executes its share of the runs
        choose_part
        launch=(fedgen sweep "$experiment" --out "$folder/part-$number" --part "$number/$parts" "${@:3}")
    fi
    index=$folder${number:+/part-$number}/study.json # which every start of a study writes
    if ((${SLURM_RESTART_COUNT:-0} > 0)) && [ -f "$index" ] && [ "$experiment" -nt "$index" ]; then
        echo "warning: $experiment was edited before this job was requeued, and the job continues with the edited study" >&2
    fi
elif [ -f "$folder/resolved.toml" ]; then # it has a checkpoint, from which a stopped or requeued job resumes
    launch=(fedgen resume "$folder" "${@:3}")
    if ((${SLURM_RESTART_COUNT:-0} == 0)); then # a requeued job continues although the file has been edited since
        launch+=(--experiment "$experiment")
    fi
else
    launch=(fedgen run "$experiment" --out "$folder" "${@:3}")
fi

steps=() token=
# shellcheck disable=SC2317,SC2329 # called by the trap
finish() { # at once: Slurm kills a job that takes longer than its KillWait
    rm -f "$token"
    kill "${steps[@]}" 2> /dev/null || true
    wait "${steps[@]}" 2> /dev/null || true
}
trap finish EXIT

# Ray finds the GPUs that Slurm grants, but would go by the memory of the whole machine. Its store gets 40 % of the job's.
size_node() { # SUFFIX of Slurm's variables
    local cpus=SLURM_CPUS_PER_TASK$1 gpus=SLURM_GPUS_PER_NODE$1
    local per_node=SLURM_MEM_PER_NODE$1 per_cpu=SLURM_MEM_PER_CPU$1 per_gpu=SLURM_MEM_PER_GPU$1
    cpus=${!cpus:-1} gpus=${!gpus:-${SLURM_GPUS_ON_NODE:-0}}
    local mebibytes=$((${!per_gpu:-0} * ${gpus##*:}))
    ((mebibytes > 0)) || mebibytes=${!per_node:-$((${!per_cpu:-0} * cpus))}
    resources=(--num-cpus="$cpus")
    task=(--cpus-per-task="$cpus") # which srun of Slurm 22.05 to 23.11 does not inherit
    if ((mebibytes > 0)); then
        resources+=(--memory=$((mebibytes * 1048576 * 3 / 5)) --object-store-memory=$((mebibytes * 1048576 * 2 / 5)))
    fi
}

require_head() {
    if ! kill -0 "${steps[0]}" 2> /dev/null; then
        echo "Ray did not start on $head, see above. If port $port is in use, name another: RAY_PORT=6380 sbatch ..." >&2
        exit 1
    fi
}

# The choice of the device and the memory plan go by the nodes that have joined.
await_nodes() { # COUNT, with the head
    local has_all='import ray, sys; ray.init(sys.argv[1]); sys.exit(len(ray.nodes()) < int(sys.argv[2]))'
    local deadline=$((SECONDS + 300))
    while sleep 2 && kill -0 "${steps[1]}" 2> /dev/null && ((SECONDS < deadline)); do
        timeout 60 python3 -c "$has_all" "$address:$port" "$1" > /dev/null 2>&1 & # it would wait long for a dead head
        steps[2]=$!
        while kill -0 "${steps[2]}" 2> /dev/null; do
            require_head
            sleep 1
        done
        if wait "${steps[2]}"; then
            unset 'steps[2]'
            return
        fi
    done
    echo "fedgen.sbatch: not all $1 nodes have joined Ray; starting with the others" >&2
}

# What each node executes. Other users of a node could replace files in Ray's default folder, /tmp/ray.
# RDMA pins memory, so each node raises that limit as far as it may (deploy/README.md).
# shellcheck disable=SC2317,SC2329 # called on the nodes
run_node() { # STARTS COMMAND...
    ulimit -S -l hard
    temporary=$(mktemp -d /tmp/fedgen-XXXXXX)
    trap 'rm -rf "$temporary"' EXIT
    local logs=$PWD/ray-logs-${SLURM_JOB_ID:-0}/${SLURMD_NODENAME:-$HOSTNAME}
    for _ in $(seq "$1"); do
        "${@:2}" --temp-dir="$temporary" && return
        compgen -G "$temporary/session_*" > /dev/null || continue
        if ! (umask 077 && mkdir -p "$logs" && cd "$temporary" && cp -r --parents session_*/logs "$logs"); then
            trap - EXIT
            logs=$temporary
        fi
        echo "fedgen.sbatch: Ray has ended on $HOSTNAME; its logs are in $logs" >&2
    done
    return 1
}

start_ray() { # on every node
    port=${RAY_PORT:-$((20000 + ${SLURM_JOB_ID:-0} % 5000 * 2))} # and the next; jobs may share nodes
    head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
    address=$(srun --overlap --nodes=1 --ntasks=1 -w "$head" hostname -I | awk '{print $1}')

    # Anyone who reaches Ray can run code, so require a token that only this user can read.
    token=$(mktemp "${FEDGEN_TOKEN_DIR:-$HOME}/.fedgen-token-XXXXXX")
    export RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH=$token RAY_USAGE_STATS_ENABLED=0
    export RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0 # else Ray waits 30 seconds for tasks that are over
    python3 -c 'import secrets; print(secrets.token_hex(32))' > "$RAY_AUTH_TOKEN_PATH"

    export -f run_node
    local node=(bash -c 'run_node "$@"' ray)
    # `ray start` without its telemetry, and without the fixed ports for which jobs on one node would compete.
    local ray=(python3 -m fedgen.server.ray_start --block --min-worker-port=0 --max-worker-port=0 --dashboard-agent-listen-port=0)
    size_node ""
    head_resources=("${resources[@]}")
    head_task=("${task[@]}")
    workers=$((SLURM_JOB_NUM_NODES - 1))
    place=(--exclude="$head")
    if ((${SLURM_HET_SIZE:-1} > 1)); then # the first component only coordinates, the second one trains
        head_resources+=(--num-cpus=0 --num-gpus=0)
        size_node _HET_GROUP_1
        workers=$SLURM_JOB_NUM_NODES_HET_GROUP_1
        place=(--het-group=1)
    fi
    srun --overlap --nodes=1 --ntasks=1 "${head_task[@]}" -w "$head" "${node[@]}" 1 "${ray[@]}" "${head_resources[@]}" \
        --head --node-ip-address="$address" --port="$port" --include-dashboard=false --ray-client-server-port=$((port + 1)) &
    steps+=($!)
    until timeout 30 ray health-check --address="$address:$port" > /dev/null 2>&1; do
        require_head
        sleep 1
    done
    # A worker's Ray ends if the head has to repeat its start, and then starts again.
    srun --overlap "${place[@]}" --nodes="$workers" --ntasks="$workers" "${task[@]}" \
        "${node[@]}" 3 "${ray[@]}" "${resources[@]}" --address="$address:$port" &
    steps+=($!)
    await_nodes $((workers + 1))
    launch+=(--address "$address:$port")
}

if ((SLURM_JOB_NUM_NODES > 1 || ${SLURM_HET_SIZE:-1} > 1)); then
    start_ray
else # fedgen starts its own workers, for all CPUs or GPUs of the job
    ulimit -S -l hard
    if grep -Eqs '^address = ".+:[0-9]+"' "$folder/resolved.toml"; then # the head of an earlier job
        launch+=(--address local)
    fi
fi

"${launch[@]}" &
run=$!

# Slurm sends TERM to every process when it cancels or requeues the job: the run writes a checkpoint. Before the time
# limit it sends USR1 to this script only, which stops the run and puts the job back into the queue.
again=
trap : TERM
trap 'again=yes; kill -TERM "$run"' USR1
while kill -0 "$run" 2> /dev/null; do # a signal ends `wait` early, with a status of its own
    wait "$run" || true
done
code=0
wait "$run" || code=$? # bash keeps the status of a process that has ended
if [ -n "$again" ] && ((code == 130)); then
    # The id of an array's last task is also that of the whole array.
    scontrol requeue "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_JOB_ID:+_$SLURM_ARRAY_TASK_ID}"
fi
exit "$code"
