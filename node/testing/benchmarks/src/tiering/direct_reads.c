/* Preloaded into Kvrocks, which has no directive for RocksDB's `use_direct_reads`, this makes
 * commands read table and blob files with O_DIRECT.
 *
 * Compactions keep the page cache. They rely on its readahead, and would be unfairly slow. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PAGE_BYTES 4096
#define DESCRIPTORS_MAX 65536

/* For each descriptor, a direct one for the same file, or 0. */
static _Atomic int direct[DESCRIPTORS_MAX];
static _Atomic size_t sector_bytes = 512;

static int direct_of(int fd) { return (unsigned)fd < DESCRIPTORS_MAX ? direct[fd] : 0; }

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int fd = syscall(SYS_openat, AT_FDCWD, path, flags, va_arg(rest, int));
    va_end(rest);
    const char *suffix = strrchr(path, '.') ?: "";
    int is_data = !(flags & O_ACCMODE) && (!strcmp(suffix, ".sst") || !strcmp(suffix, ".blob"));
    if ((unsigned)fd < DESCRIPTORS_MAX)
        direct[fd] = is_data ? syscall(SYS_openat, AT_FDCWD, path, flags | O_DIRECT) : 0;
    return fd;
}

int close(int fd) {
    if (direct_of(fd)) {
        syscall(SYS_close, direct[fd]);
        direct[fd] = 0;
    }
    return syscall(SYS_close, fd);
}

ssize_t pread(int fd, void *out, size_t len, off_t offset) {
    static __thread char thread[16];
    if (!*thread) prctl(PR_GET_NAME, thread);
    if (!direct_of(fd) || !strncmp(thread, "rocksdb:", 8))
        return syscall(SYS_pread64, fd, out, len, offset);

    size_t sector = sector_bytes, skip = offset % sector;
    size_t padded = (skip + len + sector - 1) / sector * sector;
    char *buffer = aligned_alloc(sector, padded);
    ssize_t count = syscall(SYS_pread64, direct[fd], buffer, padded, offset - skip);
    if (count >= 0) {
        count = count < skip ? 0 : count - skip < len ? count - skip : len;
        memcpy(out, buffer + skip, count);
    }
    free(buffer);
    if (count >= 0 || errno != EINVAL || sector == PAGE_BYTES) return count;
    sector_bytes = PAGE_BYTES;
    return pread(fd, out, len, offset);
}
