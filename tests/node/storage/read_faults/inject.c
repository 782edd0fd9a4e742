/* A preloaded library that fails one chosen call with which a process looks at a directory, from Python or from RocksDB.
 *
 * The process sets the variables below through ctypes. Calls that only write are not counted.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

enum { NONE, ERROR, OUTAGE, SHORT, MISSING };

char watched[4096]; /* Only calls for paths that begin with this are counted. */
int fault_kind;
int fault_at;   /* The number of the call that fails. In an outage, all later ones fail too. */
int calls;      /* The number of calls so far to which this kind of fault applies. */
char hit[4200]; /* The function and the path of the call that failed first. */

static int strikes(const char *function, const char *path, int can_be_short, int can_be_missing) {
    if (fault_kind == NONE || !path || strncmp(path, watched, strlen(watched)) != 0)
        return 0;
    if ((fault_kind == SHORT && !can_be_short) || (fault_kind == MISSING && !can_be_missing))
        return 0;
    int number = __sync_fetch_and_add(&calls, 1);
    if (number == fault_at)
        snprintf(hit, sizeof hit, "%s %s", function, path + strlen(watched));
    if (number != fault_at && !(fault_kind == OUTAGE && number > fault_at))
        return 0;
    errno = fault_kind == MISSING ? ENOENT : EIO;
    return 1;
}

static const char *path_of(int fd, char *path) {
    char link[32];
    int before = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = fault_kind == NONE ? -1 : readlink(link, path, 4095);
    path[size < 0 ? 0 : size] = 0;
    errno = before;
    return path;
}

#define REAL(type, name) ((type (*)())dlsym(RTLD_NEXT, #name))

#define OPEN(name)                                                                                                     \
    int inject_##name(const char *path, int flags, int mode) __asm__(#name);                                           \
    int inject_##name(const char *path, int flags, int mode) {                                                         \
        return strikes(#name, path, 0, !(flags & O_CREAT)) ? -1 : REAL(int, name)(path, flags, mode);                  \
    }
OPEN(open) OPEN(open64)

#define BY_PATH(type, name, failure)                                                                                   \
    type inject_##name(const char *path, void *other) __asm__(#name);                                                  \
    type inject_##name(const char *path, void *other) {                                                                \
        return strikes(#name, path, 0, 1) ? failure : REAL(type, name)(path, other);                                   \
    }
BY_PATH(int, stat, -1) BY_PATH(int, stat64, -1) BY_PATH(int, lstat, -1) BY_PATH(int, lstat64, -1)
BY_PATH(int, access, -1) BY_PATH(void *, opendir, NULL)

/* Programs that were built for an older C library call these instead of stat. */
#define OLD_STAT(name)                                                                                                 \
    int name(int version, const char *path, void *status) {                                                            \
        return strikes(#name, path, 0, 1) ? -1 : REAL(int, name)(version, path, status);                               \
    }
OLD_STAT(__xstat) OLD_STAT(__xstat64) OLD_STAT(__lxstat) OLD_STAT(__lxstat64)

#define READ(name)                                                                                                     \
    ssize_t inject_##name(int fd, void *to, size_t size, off_t at) __asm__(#name);                                     \
    ssize_t inject_##name(int fd, void *to, size_t size, off_t at) {                                                   \
        char path[4096];                                                                                               \
        if (!strikes(#name, path_of(fd, path), size > 1, 0))                                                           \
            return REAL(ssize_t, name)(fd, to, size, at);                                                              \
        return fault_kind == SHORT ? REAL(ssize_t, name)(fd, to, size < 200 ? size / 2 : 100, at) : -1;                \
    }
READ(read) READ(pread) READ(pread64)

/* RocksDB reads its logs and its manifest with this. */
size_t inject_fread(void *to, size_t size, size_t count, FILE *file) __asm__("fread_unlocked");
size_t inject_fread(void *to, size_t size, size_t count, FILE *file) {
    char path[4096];
    return strikes("fread", path_of(fileno(file), path), 0, 0) ? 0 : REAL(size_t, fread_unlocked)(to, size, count, file);
}

/* A listing breaks off with an error, or omits one file. */
#define READDIR(name)                                                                                                  \
    struct dirent64 *inject_##name(DIR *directory) __asm__(#name);                                                     \
    struct dirent64 *inject_##name(DIR *directory) {                                                                   \
        char folder[4096], path[4400];                                                                                 \
        int before = errno;                                                                                            \
        struct dirent64 *entry = REAL(struct dirent64 *, name)(directory);                                             \
        if (!entry || entry->d_name[0] == '.')                                                                         \
            return entry;                                                                                              \
        snprintf(path, sizeof path, "%s/%s", path_of(dirfd(directory), folder), entry->d_name);                        \
        if (!strikes("readdir", path, 0, 1))                                                                           \
            return entry;                                                                                              \
        if (fault_kind != MISSING)                                                                                     \
            return NULL;                                                                                               \
        errno = before;                                                                                                \
        return REAL(struct dirent64 *, name)(directory);                                                               \
    }
READDIR(readdir) READDIR(readdir64)
