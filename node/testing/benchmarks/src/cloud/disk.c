/* Preloaded into a server, this gives its syncs the timing of a cloud volume.
 *
 * Writes are free until a sync or `sync_file_range` flushes them. All flushes of the server and its
 * children share one queue. `disk.rs` defines the constants, and creates the file `MODEL_DISK`. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000
#define PAGE_BYTES 4096
#define DESCRIPTORS_MAX 65536
#define REAL(name) ({ \
    static void *_Atomic real; \
    if (!real) real = dlsym(RTLD_NEXT, #name); \
    (__typeof__(name) *)real; \
})

/* The first fields are `Field` in `disk.rs`. */
static struct { _Atomic int64_t stall_ns, stalled, bytes, idle_at; } *disk;

static struct descriptor {
    _Atomic int64_t unflushed;
    /* The start of the latest range under writeback, and when it and the ranges before it finish. */
    _Atomic int64_t range_start, range_due, previous_due;
} descriptors[DESCRIPTORS_MAX];

/* The bytes that this thread has written and that are attributed to a descriptor. */
static __thread int64_t attributed;

static void require(int condition, const char *what) {
    if (condition) return;
    fprintf(stderr, "the disk model cannot %s\n", what);
    abort();
}

static void reset_in_child(void) { attributed = 0; }

__attribute__((constructor)) static void attach(void) {
    int fd = open(getenv("MODEL_DISK") ?: "", O_RDWR);
    disk = mmap(NULL, sizeof *disk, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    require(disk != MAP_FAILED, "map MODEL_DISK");
    close(fd);
    pthread_atfork(NULL, NULL, reset_in_child);
}

static struct descriptor *lookup(int fd) { return descriptors + (unsigned)fd % DESCRIPTORS_MAX; }
static int64_t later(int64_t a, int64_t b) { return a > b ? a : b; }

static ssize_t attribute(int fd, ssize_t written) {
    if (written <= 0) return written;
    attributed += written;
    lookup(fd)->unflushed += written;
    return written;
}

/* Includes the writes of stdio and of raw system calls, which a library cannot intercept. */
static int64_t written_by_thread(void) {
    long long bytes = 0;
    FILE *io = fopen("/proc/thread-self/io", "re");
    require(io && fscanf(io, "rchar: %*u wchar: %lld", &bytes) == 1, "read /proc/thread-self/io");
    fclose(io);
    return bytes;
}

/* Queues the descriptor's writes and the thread's unattributed ones. Returns when they finish. */
static int64_t flush(int fd) {
    struct timespec clock;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    int64_t now = (int64_t)clock.tv_sec * SECOND_NS + clock.tv_nsec;
    attribute(fd, written_by_thread() - attributed);
    /* The partial pages at both ends add one page on average. */
    int64_t bytes = atomic_exchange(&lookup(fd)->unflushed, 0) + PAGE_BYTES;
    disk->bytes += bytes;

    int64_t idle_at = disk->idle_at, sent;
    do {
        sent = later(idle_at, now - BURST_NS) + bytes * BYTE_NS;
    } while (!atomic_compare_exchange_weak(&disk->idle_at, &idle_at, sent));
    int64_t due = later(sent, now + bytes * BURST_BYTE_NS) + SYNC_NS;
    int64_t stall_end = due - due % STALL_PERIOD_NS + disk->stall_ns;
    disk->stalled += due < stall_end;
    return later(due, stall_end);
}

static void await(int64_t due) {
    struct timespec time = {due / SECOND_NS, due % SECOND_NS};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL) == EINTR) continue;
}

int fsync(int fd) {
    await(flush(fd));
    return REAL(fsync)(fd);
}

int fdatasync(int fd) { return fsync(fd); }

/* Assumes that a file is written back from its start to its end. */
int sync_file_range(int fd, off64_t start, off64_t len, unsigned flags) {
    struct descriptor *it = lookup(fd);
    int is_latest = start >= it->range_start;
    if (is_latest && (flags & SYNC_FILE_RANGE_WRITE)) {
        it->previous_due = atomic_exchange(&it->range_due, flush(fd));
        it->range_start = start;
    }
    if (flags & (SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WAIT_AFTER))
        await(is_latest ? it->range_due : it->previous_due);
    return REAL(sync_file_range)(fd, start, len, flags);
}

ssize_t write(int fd, const void *data, size_t len) {
    return attribute(fd, REAL(write)(fd, data, len));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return attribute(fd, REAL(writev)(fd, parts, count));
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    return attribute(fd, REAL(pwrite64)(fd, data, len, offset));
}

int close(int fd) {
    *lookup(fd) = (struct descriptor){0};
    return REAL(close)(fd);
}
