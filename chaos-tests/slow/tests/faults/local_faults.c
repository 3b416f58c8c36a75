/* Preloaded into a daemon, to inject a fault into the calls on some paths.
 *
 * $FAULT_LINK is a symbolic link whose target is the first letter of the fault, followed by a pattern for the paths.
 * The directory $FAULT_HIT is created when a call is affected. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

enum operation { READS, WRITES };

static int path_fails(const char *path, enum operation operation) {
    for (;;) {
        char rule[512] = {0};
        if (!path || readlink(getenv("FAULT_LINK"), rule, sizeof rule - 1) < 0) return 0;
        if (fnmatch(rule + 1, path, FNM_EXTMATCH) || (rule[0] == 'F' && operation == READS)) return 0;
        syscall(SYS_mkdirat, AT_FDCWD, getenv("FAULT_HIT"), 0700);
        switch (rule[0]) {
        case 'S': sleep(2); return 0;
        case 'F': return errno = ENOSPC;
        case 'M': return errno = ENOENT;
        default: usleep(100000);
        }
    }
}

static int file_fails(int fd, enum operation operation) {
    char link[32], path[512] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && path_fails(path, operation);
}

/* All of these functions take at most five integers or pointers, so one signature forwards them all. */
#define INTERCEPT(name, fails, failure)                                      \
    long fault_##name(long, long, long, long, long) __asm__(#name);          \
    long fault_##name(long a, long b, long c, long d, long e) {              \
        static long (*real)(long, long, long, long, long);                   \
        if (!real) real = dlsym(RTLD_NEXT, #name);                           \
        return (fails) ? (failure) : real(a, b, c, d, e);                    \
    }

INTERCEPT(open64, path_fails((char *)a, READS), -1)
INTERCEPT(opendir, path_fails((char *)a, READS), 0)
INTERCEPT(statx, path_fails((char *)b, READS), -1)
INTERCEPT(stat64, path_fails((char *)a, READS), -1)
INTERCEPT(lstat64, path_fails((char *)a, READS), -1)
INTERCEPT(access, path_fails((char *)a, READS), -1)
INTERCEPT(unlink, path_fails((char *)a, READS), -1)
INTERCEPT(mkdir, path_fails((char *)a, WRITES), -1)
INTERCEPT(rename, path_fails((char *)a, WRITES), -1)
INTERCEPT(read, file_fails(a, READS), -1)
INTERCEPT(pread64, file_fails(a, READS), -1)
INTERCEPT(write, file_fails(a, WRITES), -1)
INTERCEPT(pwrite64, file_fails(a, WRITES), -1)
INTERCEPT(fsync, file_fails(a, WRITES), -1)
INTERCEPT(fdatasync, file_fails(a, WRITES), -1)
INTERCEPT(getpwuid_r, path_fails("/etc/passwd", READS), errno)
INTERCEPT(getgrgid_r, path_fails("/etc/group", READS), errno)
