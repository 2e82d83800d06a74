// NCCL over Unix sockets of this machine, beneath torch's real ProcessGroupNCCL. Transfers end before their call
// returns.
#define _GNU_SOURCE
#define __CUDA_FP16_H__  // nccl.h includes these two, which need headers that the wheels lack
#define __CUDA_BF16_H__
#include <errno.h>
#include <nccl.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { MAX_RANKS = 63, LOOPBACK = MAX_RANKS };  // a rank sends to itself through the socket LOOPBACK

int emulator_physical_device(void);

struct ncclComm {
    int rank, size, peers[MAX_RANKS + 1];
    volatile int aborted;
    ncclResult_t error;
};

typedef struct {
    ncclComm_t comm;
    int peer, sends;
    char *data;
    size_t left;
} Transfer;

static __thread Transfer queue[8192];
static __thread int queued, depth;
static char last_error[200];

static ncclResult_t fail(ncclResult_t result, const char *reason) {
    snprintf(last_error, sizeof last_error, "%s", reason);
    return result;
}

static size_t width(ncclDataType_t type) { return (size_t[]){1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1}[type]; }

// Transfers to or from one peer proceed in the order in which they were posted.
static int is_first(int i) {
    for (int j = 0; j < i; j++)
        if (queue[j].left && queue[j].comm == queue[i].comm && queue[j].peer == queue[i].peer &&
            queue[j].sends == queue[i].sends)
            return 0;
    return 1;
}

// A lost peer becomes the communicator's asynchronous error, and a silent one blocks until ncclCommAbort.
static ncclResult_t flush(void) {
    for (int waiting = 1; waiting;) {
        struct pollfd sockets[128];
        waiting = 0;
        for (int i = 0; i < queued; i++) {
            Transfer *t = queue + i;
            if (t->comm->aborted || t->comm->error) t->left = 0;
            if (!t->left || !is_first(i)) continue;
            int socket = t->peer == t->comm->rank && t->sends ? t->comm->peers[LOOPBACK] : t->comm->peers[t->peer];
            ssize_t moved = t->sends ? send(socket, t->data, t->left, MSG_DONTWAIT | MSG_NOSIGNAL)
                                     : recv(socket, t->data, t->left, MSG_DONTWAIT);
            if (moved > 0)
                t->data += moved, t->left -= moved;
            else if (!moved || errno != EAGAIN)
                t->comm->error = ncclRemoteError,
                snprintf(last_error, 200, "Connection closed by remote peer %d", t->peer);
            if (t->left && waiting < 128) sockets[waiting++] = (struct pollfd){socket, t->sends ? POLLOUT : POLLIN};
        }
        if (waiting) poll(sockets, waiting, 20);
    }
    queued = 0;
    return ncclSuccess;
}

static void post(ncclComm_t comm, int peer, int sends, const void *data, size_t size) {
    queue[queued++] = (Transfer){comm, peer, sends, (char *)data, size};
}

static ncclResult_t posted(void) { return depth ? ncclSuccess : flush(); }

// Transfers
ncclResult_t ncclGroupStart(void) {
    depth++;
    return ncclSuccess;
}

ncclResult_t ncclGroupEnd(void) {
    depth--;
    return posted();
}

ncclResult_t ncclSend(const void *data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t s) {
    post(comm, peer, 1, data, count * width(type));
    return posted();
}

ncclResult_t ncclRecv(void *data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t s) {
    post(comm, peer, 0, data, count * width(type));
    return posted();
}

ncclResult_t ncclBroadcast(const void *from, void *to, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t s) {
    if (comm->rank != root)
        post(comm, root, 0, to, count * width(type));
    else
        memmove(to, from, count * width(type));
    for (int peer = 0; comm->rank == root && peer < comm->size; peer++)
        if (peer != root) post(comm, peer, 1, from, count * width(type));
    return posted();
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t s) {
    return ncclBroadcast(data, data, count, type, root, comm, s);
}

static void exchange(const char *from, size_t from_step, char *to, size_t size, ncclComm_t comm) {
    for (int peer = 0; peer < comm->size; peer++)
        if (peer == comm->rank)
            memmove(to + peer * size, from + peer * from_step, size);
        else
            post(comm, peer, 1, from + peer * from_step, size), post(comm, peer, 0, to + peer * size, size);
}

ncclResult_t ncclAllGather(const void *from, void *to, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t s) {
    exchange(from, 0, to, count * width(type), comm);
    return posted();
}

ncclResult_t ncclAlltoAll(const void *from, void *to, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t s) {
    exchange(from, count * width(type), to, count * width(type), comm);
    return posted();
}

#define REDUCE(T)                                                                                                   \
    for (size_t i = 0; i < count; i++) {                                                                            \
        T a = ((T *)all)[i];                                                                                        \
        for (int peer = 1; peer < comm->size; peer++) {                                                             \
            T b = ((T *)all)[peer * count + i];                                                                     \
            a = op == ncclMax ? (a > b ? a : b) : op == ncclMin ? (a < b ? a : b) : op == ncclProd ? a * b : a + b; \
        }                                                                                                           \
        ((T *)to)[i] = op == ncclAvg ? a / comm->size : a;                                                          \
    }                                                                                                               \
    break

ncclResult_t ncclAllReduce(const void *from, void *to, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t s) {
    char *all = malloc(count * width(type) * comm->size);
    ncclResult_t result = ncclSuccess;
    exchange(from, 0, all, count * width(type), comm);
    flush();
    switch (type) {
        case ncclFloat32: REDUCE(float);
        case ncclFloat64: REDUCE(double);
        case ncclInt32: REDUCE(int);
        case ncclInt64: REDUCE(long);
        case ncclUint8: REDUCE(unsigned char);
        default: result = fail(ncclInvalidArgument, "EMULATOR: this type is not reduced");
    }
    free(all);
    return result;
}

// Communicators: every pair of ranks has one connection.
ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
    getrandom(id, sizeof *id, 0);
    return ncclSuccess;
}

static struct sockaddr_un address(ncclUniqueId *id, int rank) {
    struct sockaddr_un found = {AF_UNIX};
    snprintf(found.sun_path + 1, 100, "emulated-nccl-%lx-%d", *(long *)id, rank);
    return found;
}

ncclResult_t ncclCommInitRank(ncclComm_t *made, int size, ncclUniqueId id, int rank) {
    if (getenv("EMULATED_NCCL_FAILS")) return fail(ncclSystemError, getenv("EMULATED_NCCL_FAILS"));
    ncclComm_t comm = *made = calloc(1, sizeof *comm);
    struct sockaddr_un own = address(&id, rank);
    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0), mine[2] = {rank, emulator_physical_device()},
        theirs[2], pair[2], shared = 0;
    comm->rank = rank, comm->size = size;
    bind(listener, (void *)&own, sizeof own);
    listen(listener, 64);
    socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair);
    comm->peers[rank] = pair[0], comm->peers[LOOPBACK] = pair[1];
    for (int other = 0; other < size - 1; other++) {
        struct sockaddr_un far = address(&id, other);
        int link =
            other < rank ? socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0) : accept4(listener, NULL, NULL, SOCK_CLOEXEC);
        while (other < rank && connect(link, (void *)&far, sizeof far)) usleep(10000);
        if (send(link, mine, sizeof mine, MSG_NOSIGNAL) < 0 ||
            recv(link, theirs, sizeof theirs, MSG_WAITALL) != sizeof theirs)
            return ncclRemoteError;
        comm->peers[theirs[0]] = link, shared |= theirs[1] == mine[1];
    }
    close(listener);
    return shared ? fail(ncclInvalidUsage, "Duplicate GPU detected") : ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *made, int size, ncclUniqueId id, int rank, ncclConfig_t *config) {
    return ncclCommInitRank(made, size, id, rank);
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
    if (comm && !comm->aborted++)
        for (int peer = 0; peer < comm->size; peer++) shutdown(comm->peers[peer], SHUT_RDWR);
    return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) { return ncclCommAbort(comm); }

ncclResult_t ncclCommFinalize(ncclComm_t comm) { return ncclSuccess; }

// Registration only speeds up real transfers.
ncclResult_t ncclCommRegister(const ncclComm_t comm, void *buffer, size_t size, void **handle) {
    *handle = buffer;
    return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t comm, void *handle) { return ncclSuccess; }

ncclResult_t ncclCommCount(ncclComm_t comm, int *size) {
    *size = comm->size;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int *rank) {
    *rank = comm->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t *error) {
    *error = comm->error;
    return ncclSuccess;
}

const char *ncclGetLastError(ncclComm_t comm) { return last_error; }
