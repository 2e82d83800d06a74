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

# Start a study if the file has a [sweep] table, and otherwise a run. Repeating the command resumes it.
if grep -Eq '^[[:space:]]*(\[+[[:space:]]*sweep[[:space:]]*[].]|sweep[[:space:]]*[.=])' "$experiment"; then
    launch=(fedgen sweep "$experiment" --out "$folder" "${@:3}")
    if [ -n "${SLURM_ARRAY_TASK_ID:-}" ]; then # each job of an array executes its share of the runs
        choose_part
        launch=(fedgen sweep "$experiment" --out "$folder/part-$number" --part "$number/$parts" "${@:3}")
    fi
elif [ -f "$folder/resolved.toml" ]; then # it has a checkpoint, from which a stopped or requeued job resumes
    launch=(fedgen resume "$folder" "${@:3}")
    if ((${SLURM_RESTART_COUNT:-0} == 0)); then # a requeued job continues although the file has been edited since
        launch+=(--experiment "$experiment")
    fi
else
    launch=(fedgen run "$experiment" --out "$folder" "${@:3}")
fi

steps=()
# shellcheck disable=SC2329 # called by the trap
finish() { # at once: Slurm kills a job that takes longer than its KillWait
    rm -f "${RAY_AUTH_TOKEN_PATH:-}"
    kill "${steps[@]}" 2> /dev/null || true
    wait "${steps[@]}" 2> /dev/null || true
}
trap finish EXIT

# Ray finds the GPUs that Slurm grants, but may size its object store by the whole machine: it gets 40 % of --mem.
size_node() { # CPUS MEBIBYTES, which are 0 where the job names none
    resources=(--num-cpus="$1")
    if (($2 > 0)); then
        resources+=(--object-store-memory=$(($2 * 1048576 * 2 / 5)))
    fi
}

# The choice of the device and the memory plan go by the nodes that have joined.
await_nodes() { # COUNT, with the head
    local has_all='import ray, sys; ray.init(sys.argv[1]); sys.exit(len(ray.nodes()) < int(sys.argv[2]))'
    local deadline=$((SECONDS + 300))
    while sleep 2 && kill -0 "${steps[1]}" 2> /dev/null && ((SECONDS < deadline)); do
        if python3 -c "$has_all" "$address:$port" "$1" > /dev/null 2>&1; then
            return
        fi
    done
    echo "fedgen.sbatch: not all $1 nodes have joined Ray; starting with the others" >&2
}

start_ray() { # on every node
    port=${RAY_PORT:-$((6379 + ${SLURM_ARRAY_TASK_ID:-0}))}
    head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
    address=$(srun --overlap --nodes=1 --ntasks=1 -w "$head" hostname -I | awk '{print $1}')

    # Anyone who reaches Ray can run code, so require a token that only this user can read.
    RAY_AUTH_TOKEN_PATH=$(mktemp "${FEDGEN_TOKEN_DIR:-$HOME}/.fedgen-token-XXXXXX")
    export RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH RAY_USAGE_STATS_ENABLED=0
    export RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0 # else Ray waits 30 seconds for tasks that are over
    python3 -c 'import secrets; print(secrets.token_hex(32))' > "$RAY_AUTH_TOKEN_PATH"

    # Other users of a node could replace files in Ray's default folder, /tmp/ray.
    # RDMA pins memory, so each node raises that limit as far as it may (deploy/README.md).
    # shellcheck disable=SC2016 # expanded on each node
    ray=(bash -c 'ulimit -S -l hard; folder=$(mktemp -d /tmp/fedgen-XXXXXX); trap "rm -rf $folder" EXIT; "$@" --temp-dir="$folder"'
        ray python3 -m fedgen.server.ray_start --block) # `ray start` without its telemetry
    size_node "${SLURM_CPUS_PER_TASK:-1}" "${SLURM_MEM_PER_NODE:-0}"
    head_resources=("${resources[@]}")
    workers=$((SLURM_JOB_NUM_NODES - 1))
    place=(--exclude="$head")
    if ((${SLURM_HET_SIZE:-1} > 1)); then # the first component only coordinates, the second one trains
        head_resources+=(--num-cpus=0 --num-gpus=0)
        size_node "${SLURM_CPUS_PER_TASK_HET_GROUP_1:-1}" "${SLURM_MEM_PER_NODE_HET_GROUP_1:-0}"
        workers=$SLURM_JOB_NUM_NODES_HET_GROUP_1
        place=(--het-group=1)
    fi
    srun --overlap --nodes=1 --ntasks=1 -w "$head" \
        "${ray[@]}" "${head_resources[@]}" --head --node-ip-address="$address" --port="$port" --include-dashboard=false &
    steps+=($!)
    until ray health-check --address="$address:$port" > /dev/null 2>&1; do
        if ! kill -0 "${steps[0]}" 2> /dev/null; then
            echo "Ray did not start on $head, see above. If port $port is in use, name another: RAY_PORT=6380 sbatch ..." >&2
            exit 1
        fi
        sleep 1
    done
    if ((workers > 0)); then
        srun --overlap "${place[@]}" --nodes="$workers" --ntasks="$workers" \
            "${ray[@]}" "${resources[@]}" --address="$address:$port" &
        steps+=($!)
        await_nodes $((workers + 1))
    fi
    launch+=(--address "$address:$port")
}

if ((SLURM_JOB_NUM_NODES > 1 || ${SLURM_HET_SIZE:-1} > 1)) || [ "${launch[1]}" != sweep ]; then # on one node a study executes several runs at a time
    start_ray
fi

"${launch[@]}" &
run=$!

# Slurm sends TERM to every process when it cancels or requeues the job: the run writes a checkpoint. Before the time
# limit it sends USR1 to this script only, which stops the run and puts the job back into the queue.
again=
trap : TERM
trap 'again=yes; kill -TERM "$run"' USR1
code=0
while kill -0 "$run" 2> /dev/null; do # a signal ends `wait` early
    code=0
    wait "$run" || code=$?
done
if [ -n "$again" ] && ((code == 130)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
