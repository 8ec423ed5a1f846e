// A copy-on-write overlay of the file system in user space. workers/overlay/upper.py describes the upper layer.
#pragma once
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PUBLIC __attribute__((visibility("default")))
#define FOLDER_VARIABLE "MUSTER_OVERLAY"
// The targets of the symbolic links that serve as markers in the upper layer.
#define ABSENT_MARKER "/.muster/absent"
#define REAL_MARKER "/.muster/real"
#define SHARED_MARKER "/.muster/shared"
// A folder of the upper layer with this bit stands for a real one. With the second bit, it hides unmarked entries.
#define MERGED_BIT S_ISVTX
#define CLOSED_BIT S_IXOTH
// With this bit, a merged folder's unmarked entries are shared.
#define SHARING_BIT S_IROTH

enum mode { OFF, COPY_ON_WRITE, WRITE_THROUGH };
enum layer { REAL, PRIVATE, SHARED };
// The journal's entries. See workers/overlay/journal.py.
enum event {
    MISSED = 'N', LISTED = 'L', READ = 'R',
    CREATED = 'C', TRUNCATED = 'T', WRITTEN = 'W', APPENDED = 'A', PERMITTED = 'P', REMOVED = 'D',
    BLOCKED = 'B', UNWRAPPED = 'U', EXPOSED = 'E',
};

// The result of a path lookup.
struct place {
    char upper[2 * PATH_MAX];  // the path in the upper layer
    char *path;                // its end, which is the canonical path that the process sees
    enum layer layer;          // where the entry is, or where it would be created
    bool exists;
    bool is_merged;            // a folder that both layers have
    bool is_closed;
    bool is_sharing;
    bool has_marker;
    bool has_private_parent;   // no real folder stands behind the parent
    bool is_redirected;        // the kernel would not reach the entry by the caller's path
    struct stat status;
};

struct listing {
    char *entries;  // records of struct dirent64
    size_t size;
};

struct wrapper {
    const char *name;
    void *function;
};

// The C library's file functions are replaced, so the overlay itself makes system calls.
#define sys_open(path, flags, mode) ((int)syscall(SYS_openat, AT_FDCWD, path, (flags) | O_CLOEXEC, mode))
#define sys_lstat(path, status) syscall(SYS_newfstatat, AT_FDCWD, path, status, AT_SYMLINK_NOFOLLOW)
#define sys_readlink(path, buffer, size) syscall(SYS_readlinkat, AT_FDCWD, path, buffer, size)
#define sys_mkdir(path, mode) syscall(SYS_mkdirat, AT_FDCWD, path, mode)
#define sys_unlink(path, flags) syscall(SYS_unlinkat, AT_FDCWD, path, flags)
#define sys_symlink(target, path) syscall(SYS_symlinkat, target, AT_FDCWD, path)
#define sys_rename(from, to) syscall(SYS_renameat, AT_FDCWD, from, AT_FDCWD, to)
#define sys_access(path, mode) syscall(SYS_faccessat, AT_FDCWD, path, mode)
#define sys_chmod(path, mode) syscall(SYS_fchmodat, AT_FDCWD, path, mode)
#define FOR_EACH(entry, list)                                                                            \
    for (struct dirent64 *entry = (void *)(list).entries; (char *)entry < (list).entries + (list).size; \
         entry = (void *)((char *)entry + entry->d_reclen))

static inline int fail(int error) {
    errno = error;
    return -1;
}

static inline bool is_dots(const char *name) { return !strcmp(name, ".") || !strcmp(name, ".."); }

// lookup.c
extern char overlay_folder[PATH_MAX];
enum mode get_mode(void);
void record(enum event event, const char *path, long size);
void record_read(const struct place *place);
bool strip_upper(char *path);
bool has_target(const char *link, const char *marker);
int look_up(int folder, const char *path, bool follows, struct place *place);
const char *locate(const struct place *place);
int list_folder(struct place *place, struct listing *list);

// changes.c
int prepare_creation(struct place *place);
int prepare_change(struct place *place, int flags);
int remove_entry(struct place *place, bool is_folder);
int rename_entry(struct place *from, struct place *to);
int link_entry(struct place *from, struct place *to);
void share_new(const char *path);

// programs.c
bool admit_program(const char *path, const char *actual, char *const arguments[]);
size_t count_strings(char *const strings[]);
size_t measure_preload(char *const environment[]);
void add_preload(char *const environment[], char *extended[], char *text);
void export_preload(void);

// calls.c
extern const struct wrapper wrappers[];
