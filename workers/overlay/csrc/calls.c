// The wrappers of the C library's functions that take a path.
#include "overlay.h"

#include <dlfcn.h>
#include <spawn.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <utime.h>

// The functions that are more than a system call.
#define ORIGINALS(X)                                                                                               \
    X(openat) X(fopen) X(freopen) X(fdopendir) X(readdir64) X(rewinddir) X(closedir) X(faccessat) X(fchmodat)      \
    X(realpath) X(canonicalize_file_name) X(getcwd) X(mkostemps) X(mkdtemp) X(execvpe) X(posix_spawn)              \
    X(posix_spawnp) X(posix_spawn_file_actions_addopen) X(system) X(popen) X(dlopen)
#define DECLARE(name) static __typeof(name) *original_##name;
ORIGINALS(DECLARE)

// Early, because the dynamic linker must not run after a vfork.
__attribute__((constructor)) static void find_originals(void) {
#define FIND(name) if (!original_##name) original_##name = dlsym(RTLD_NEXT, #name);
    ORIGINALS(FIND)
}

#define ORIGINAL(name) (original_##name ? original_##name : (find_originals(), original_##name))
#define FOLLOWS(flags) (!((flags) & AT_SYMLINK_NOFOLLOW))

enum intent { INSPECT, CHANGE, CREATE };

static bool is_overlaid(const char *path) { return get_mode() != OFF && path && *path; }

// Replace `path` with the one that the kernel must get. It then lies in `place`.
static int redirect(int folder, const char **path, bool follows, enum intent intent, struct place *place) {
    if (!is_overlaid(*path)) return 0;
    if (look_up(folder, *path, follows, place)) return -1;
    if (intent != CREATE && !place->exists && place->layer != SHARED) return fail(ENOENT);
    if (intent == CREATE && prepare_creation(place)) return -1;
    if (intent == CHANGE && prepare_change(place, 0)) return -1;
    if (place->is_redirected) *path = locate(place);
    return 0;
}

#define REDIRECT(folder, follows, intent, failure) \
    struct place place;                            \
    if (redirect(folder, &path, follows, intent, &place)) return failure

// Opening files

static int redirect_open(int folder, const char **path, int flags, struct place *place) {
    if (!is_overlaid(*path)) return 0;
    bool is_exclusive = flags & O_CREAT && flags & O_EXCL;
    bool writes = (flags & O_ACCMODE) != O_RDONLY || flags & O_TRUNC;
    if (look_up(folder, *path, !(flags & O_NOFOLLOW || is_exclusive), place)) return -1;
    if (!place->exists || is_exclusive) {
        if (!(flags & O_CREAT) && place->layer != SHARED) return fail(ENOENT);
        if (prepare_creation(place) || prepare_change(place, flags)) return -1;
    } else if (S_ISREG(place->status.st_mode)) {  // devices and pipes are used directly
        bool reads = (flags & O_ACCMODE) != O_WRONLY && !(flags & O_TRUNC);
        if (reads && place->layer == REAL) record_read(place);
        if (writes && prepare_change(place, flags)) return -1;
    }
    if (place->is_redirected) *path = locate(place);
    return 0;
}

static int open_file(int folder, const char *path, int flags, mode_t mode) {
    struct place place;
    return redirect_open(folder, &path, flags, &place) ? -1 : ORIGINAL(openat)(folder, path, flags, mode);
}

// On both architectures, a variadic call passes integers as a plain call does.
static int wrap_open(const char *path, int flags, mode_t mode) { return open_file(AT_FDCWD, path, flags, mode); }
static int wrap_creat(const char *path, mode_t mode) { return wrap_open(path, O_WRONLY | O_CREAT | O_TRUNC, mode); }

static int parse_mode(const char *mode) {
    size_t length = strcspn(mode, ",");
    int flags = *mode == 'w' ? O_CREAT | O_TRUNC : *mode == 'a' ? O_CREAT | O_APPEND : 0;
    int access = memchr(mode, '+', length) ? O_RDWR : flags ? O_WRONLY : O_RDONLY;
    return flags | access | (memchr(mode, 'x', length) ? O_EXCL : 0);
}

static FILE *wrap_fopen(const char *path, const char *mode) {
    struct place place;
    return redirect_open(AT_FDCWD, &path, parse_mode(mode), &place) ? NULL : ORIGINAL(fopen)(path, mode);
}

static FILE *wrap_freopen(const char *path, const char *mode, FILE *file) {
    struct place place;
    return redirect_open(AT_FDCWD, &path, parse_mode(mode), &place) ? NULL : ORIGINAL(freopen)(path, mode, file);
}

static int wrap_addopen(posix_spawn_file_actions_t *actions, int file, const char *path, int flags, mode_t mode) {
    struct place place;
    if (redirect_open(AT_FDCWD, &path, flags, &place)) return errno;
    return ORIGINAL(posix_spawn_file_actions_addopen)(actions, file, path, flags, mode);
}

static int wrap_truncate(const char *path, off_t size) {
    struct place place;
    return redirect_open(AT_FDCWD, &path, O_WRONLY, &place) ? -1 : syscall(SYS_truncate, path, size);
}

// The dynamic linker searches the folders of its caller, which a tail call leaves unchanged.
static void *wrap_dlopen(const char *path, int flags) {
    static _Thread_local struct place *place;
    bool is_path = is_overlaid(path) && strchr(path, '/') && (place || (place = malloc(sizeof *place)));
    if (is_path && !look_up(AT_FDCWD, path, true, place) && place->is_redirected) path = locate(place);
    __attribute__((musttail)) return ORIGINAL(dlopen)(path, flags);
}

// Temporary files. The C library creates them without calling the wrappers.

static int create_unique(char *name, int suffix, int flags, bool is_folder) {
    static const char LETTERS[] = "abcdefghijklmnopqrstuvwxyz0123456789";
    unsigned char random[6];
    if (strlen(name) < sizeof random + suffix) return fail(EINVAL);
    char *letters = name + strlen(name) - suffix - sizeof random;
    if (strncmp(letters, "XXXXXX", sizeof random)) return fail(EINVAL);
    const char *temporary = getenv("TMPDIR") ?: P_tmpdir;
    size_t length = strlen(temporary);
    bool is_temporary = !strncmp(name, temporary, length) && strrchr(name, '/') == name + length;
    int result;
    do {
        syscall(SYS_getrandom, random, sizeof random, 0);
        for (size_t index = 0; index < sizeof random; index++) letters[index] = LETTERS[random[index] % 36];
        if (is_temporary) share_new(name);
        const char *path = name;
        struct place place;
        result = redirect(AT_FDCWD, &path, false, CREATE, &place) ? -1
                 : is_folder ? sys_mkdir(path, S_IRWXU)
                             : ORIGINAL(openat)(AT_FDCWD, path, flags | O_RDWR | O_CREAT | O_EXCL, S_IRUSR | S_IWUSR);
    } while (result < 0 && errno == EEXIST);
    return result;
}

static int wrap_mkostemps(char *name, int suffix, int flags) {
    if (!is_overlaid(name)) return ORIGINAL(mkostemps)(name, suffix, flags);
    return create_unique(name, suffix, flags & ~O_ACCMODE, false);
}

static int wrap_mkostemp(char *name, int flags) { return wrap_mkostemps(name, 0, flags); }
static int wrap_mkstemps(char *name, int suffix) { return wrap_mkostemps(name, suffix, 0); }
static int wrap_mkstemp(char *name) { return wrap_mkostemps(name, 0, 0); }

static char *wrap_mkdtemp(char *name) {
    if (!is_overlaid(name)) return ORIGINAL(mkdtemp)(name);
    return create_unique(name, 0, 0, true) ? NULL : name;
}

// Reading metadata. Before glibc 2.33, programs call the variants with a version.

// A real file that has replaced an open private one keeps the latter's inode number in this process. SQLite refuses to
// write if that number changes, and uses it to coordinate the locks of a process's connections.
#define MAX_ALIASES 1024
static struct alias {
    dev_t real_device, device;
    ino_t real_inode, inode;
} aliases[MAX_ALIASES];
static atomic_size_t alias_count;

// Give the file of the descriptor `real` the device and inode numbers of the descriptor `private`.
PUBLIC void overlay_alias(int real, int private) {
    struct stat from, to;
    if (alias_count == MAX_ALIASES || syscall(SYS_fstat, real, &from) || syscall(SYS_fstat, private, &to)) return;
    aliases[alias_count] = (struct alias){from.st_dev, to.st_dev, from.st_ino, to.st_ino};
    alias_count++;
}

static int apply_alias(int result, struct stat *status) {
    for (const struct alias *each = aliases; !result && each < aliases + alias_count; each++) {
        if (each->real_inode != status->st_ino || each->real_device != status->st_dev) continue;
        status->st_dev = each->device;
        status->st_ino = each->inode;
        break;
    }
    return result;
}

static int wrap_fstatat(int folder, const char *path, struct stat *status, int flags) {
    REDIRECT(folder, FOLLOWS(flags), INSPECT, -1);
    return apply_alias(syscall(SYS_newfstatat, folder, path, status, flags), status);
}

static int wrap_fstat(int file, struct stat *status) { return apply_alias(syscall(SYS_fstat, file, status), status); }
static int wrap_fxstat(int version, int file, struct stat *status) { return wrap_fstat(file, status); }

static int wrap_stat(const char *path, struct stat *status) { return wrap_fstatat(AT_FDCWD, path, status, 0); }
static int wrap_lstat(const char *path, struct stat *status) {
    return wrap_fstatat(AT_FDCWD, path, status, AT_SYMLINK_NOFOLLOW);
}
static int wrap_xstat(int version, const char *path, struct stat *status) { return wrap_stat(path, status); }
static int wrap_lxstat(int version, const char *path, struct stat *status) { return wrap_lstat(path, status); }
static int wrap_fxstatat(int version, int folder, const char *path, struct stat *status, int flags) {
    return wrap_fstatat(folder, path, status, flags);
}

static int wrap_statx(int folder, const char *path, int flags, unsigned mask, void *status) {
    REDIRECT(folder, FOLLOWS(flags), INSPECT, -1);
    return syscall(SYS_statx, folder, path, flags, mask, status);
}

static int wrap_statfs(const char *path, void *status) {
    REDIRECT(AT_FDCWD, true, INSPECT, -1);
    return syscall(SYS_statfs, path, status);
}

static int wrap_statvfs(const char *path, struct statvfs *status) {
    int file = wrap_open(path, O_PATH | O_CLOEXEC, 0);
    if (file < 0) return -1;
    int result = fstatvfs(file, status);
    close(file);
    return result;
}

// The formula of the C library, whose own call of stat() is not wrapped. MindSpore's data workers use it.
static int wrap_ftok(const char *path, int project) {
    struct stat status;
    if (wrap_stat(path, &status)) return -1;
    return (status.st_ino & 0xffff) | (status.st_dev & 0xff) << 16 | (project & 0xffu) << 24;
}

static int wrap_faccessat(int folder, const char *path, int mode, int flags) {
    REDIRECT(folder, FOLLOWS(flags), INSPECT, -1);
    return ORIGINAL(faccessat)(folder, path, mode, flags);
}

static int wrap_access(const char *path, int mode) {
    REDIRECT(AT_FDCWD, true, INSPECT, -1);
    return sys_access(path, mode);
}

static int wrap_eaccess(const char *path, int mode) { return wrap_faccessat(AT_FDCWD, path, mode, AT_EACCESS); }

static ssize_t wrap_readlinkat(int folder, const char *path, char *target, size_t size) {
    REDIRECT(folder, false, INSPECT, -1);
    return syscall(SYS_readlinkat, folder, path, target, size);
}

static ssize_t wrap_readlink(const char *path, char *target, size_t size) {
    return wrap_readlinkat(AT_FDCWD, path, target, size);
}

static char *wrap_realpath(const char *path, char *resolved) {
    struct place place;
    if (is_overlaid(path)) {
        int result = look_up(AT_FDCWD, path, true, &place);
        if (result || place.layer != SHARED || place.is_redirected) {
            if (resolved && (!result || errno == ENOENT)) strcpy(resolved, place.path);
            if (!result && !place.exists) result = fail(ENOENT);
            return result ? NULL : resolved ?: strdup(place.path);
        }
    }
    return resolved ? ORIGINAL(realpath)(path, resolved) : ORIGINAL(canonicalize_file_name)(path);
}

static char *wrap_canonicalize(const char *path) { return wrap_realpath(path, NULL); }

static int wrap_chdir(const char *path) {
    REDIRECT(AT_FDCWD, true, INSPECT, -1);
    return syscall(SYS_chdir, path);
}

static char *wrap_getcwd(char *buffer, size_t size) {
    char path[PATH_MAX];
    if (syscall(SYS_getcwd, path, sizeof path) < 0 || !strip_upper(path)) return ORIGINAL(getcwd)(buffer, size);
    if ((buffer || size) && strlen(path) >= size) return errno = ERANGE, NULL;
    buffer = buffer ?: malloc(size ?: strlen(path) + 1);
    return buffer ? strcpy(buffer, path) : NULL;
}

// Changing metadata. The times, owner and attributes of a real folder or device stay as they are.

static bool is_kept(int folder, const char *path, bool follows) {
    struct place place;
    if (get_mode() == OFF || look_up(folder, path ?: "", follows, &place) || !place.exists) return false;
    if (place.is_merged) return true;
    // A descriptor of a real file is read-only, or older than the overlay.
    return place.layer == REAL && (!path || !*path || !(S_ISREG(place.status.st_mode) || S_ISLNK(place.status.st_mode)));
}

#define REDIRECT_CHANGE(folder, follows)             \
    if (is_kept(folder, path, follows)) return 0; \
    REDIRECT(folder, follows, CHANGE, -1)

static int wrap_fchmodat(int folder, const char *path, mode_t mode, int flags) {
    if (is_kept(folder, path, FOLLOWS(flags))) {
        struct place place;
        if (!look_up(folder, path, FOLLOWS(flags), &place)) record(PERMITTED, place.path, mode);
        return 0;
    }
    REDIRECT(folder, FOLLOWS(flags), CHANGE, -1);
    bool is_private = is_overlaid(path) && place.layer == PRIVATE;
    return ORIGINAL(fchmodat)(folder, path, is_private ? mode & ~MERGED_BIT : mode, flags);
}

static int wrap_chmod(const char *path, mode_t mode) { return wrap_fchmodat(AT_FDCWD, path, mode, 0); }
static int wrap_lchmod(const char *path, mode_t mode) { return wrap_fchmodat(AT_FDCWD, path, mode, AT_SYMLINK_NOFOLLOW); }
static int wrap_fchmod(int file, mode_t mode) {
    return is_kept(file, "", false) ? wrap_fchmodat(file, "", mode, 0) : syscall(SYS_fchmod, file, mode);
}

static int wrap_fchownat(int folder, const char *path, uid_t user, gid_t group, int flags) {
    REDIRECT_CHANGE(folder, FOLLOWS(flags));
    return syscall(SYS_fchownat, folder, path, user, group, flags);
}

static int wrap_chown(const char *path, uid_t user, gid_t group) { return wrap_fchownat(AT_FDCWD, path, user, group, 0); }
static int wrap_lchown(const char *path, uid_t user, gid_t group) {
    return wrap_fchownat(AT_FDCWD, path, user, group, AT_SYMLINK_NOFOLLOW);
}
static int wrap_fchown(int file, uid_t user, gid_t group) {
    return is_kept(file, "", false) ? 0 : syscall(SYS_fchown, file, user, group);
}

static int wrap_utimensat(int folder, const char *path, const struct timespec *times, int flags) {
    REDIRECT_CHANGE(folder, FOLLOWS(flags));
    return syscall(SYS_utimensat, folder, path, times, flags);
}

static int wrap_futimens(int file, const struct timespec *times) { return wrap_utimensat(file, NULL, times, 0); }

static int wrap_utimes(const char *path, const struct timeval *times) {
    if (!times) return wrap_utimensat(AT_FDCWD, path, NULL, 0);
    struct timespec exact[] = {{times[0].tv_sec, 1000 * times[0].tv_usec}, {times[1].tv_sec, 1000 * times[1].tv_usec}};
    return wrap_utimensat(AT_FDCWD, path, exact, 0);
}

static int wrap_utime(const char *path, const struct utimbuf *times) {
    return wrap_utimes(path, times ? (struct timeval[]){{times->actime}, {times->modtime}} : NULL);
}

// The functions for extended attributes take at most four further integers or pointers.
#define ATTRIBUTE_CALL(name, follows, intent)                                         \
    static long wrap_##name(const char *path, long a, long b, long c, long d) {       \
        if (intent == CHANGE && is_kept(AT_FDCWD, path, follows)) return 0;           \
        REDIRECT(AT_FDCWD, follows, intent, -1);                                      \
        return syscall(SYS_##name, path, a, b, c, d);                                 \
    }
#define ATTRIBUTE_CALLS(name, intent) ATTRIBUTE_CALL(name, true, intent) ATTRIBUTE_CALL(l##name, false, intent)
ATTRIBUTE_CALLS(getxattr, INSPECT)
ATTRIBUTE_CALLS(listxattr, INSPECT)
ATTRIBUTE_CALLS(setxattr, CHANGE)
ATTRIBUTE_CALLS(removexattr, CHANGE)

// Creating, removing and renaming

static int wrap_mkdirat(int folder, const char *path, mode_t mode) {
    REDIRECT(folder, false, CREATE, -1);
    return syscall(SYS_mkdirat, folder, path, is_overlaid(path) && place.layer == PRIVATE ? mode & ~MERGED_BIT : mode);
}

static int wrap_mkdir(const char *path, mode_t mode) { return wrap_mkdirat(AT_FDCWD, path, mode); }

static int wrap_mknodat(int folder, const char *path, mode_t mode, dev_t device) {
    REDIRECT(folder, false, CREATE, -1);
    return syscall(SYS_mknodat, folder, path, mode, device);
}

static int wrap_mknod(const char *path, mode_t mode, dev_t device) { return wrap_mknodat(AT_FDCWD, path, mode, device); }
static int wrap_xmknod(int version, const char *path, mode_t mode, dev_t *device) { return wrap_mknod(path, mode, *device); }
static int wrap_mkfifoat(int folder, const char *path, mode_t mode) { return wrap_mknodat(folder, path, mode | S_IFIFO, 0); }
static int wrap_mkfifo(const char *path, mode_t mode) { return wrap_mkfifoat(AT_FDCWD, path, mode); }

static int wrap_symlinkat(const char *target, int folder, const char *path) {
    REDIRECT(folder, false, CREATE, -1);
    return syscall(SYS_symlinkat, target, folder, path);
}

static int wrap_symlink(const char *target, const char *path) { return wrap_symlinkat(target, AT_FDCWD, path); }

static int wrap_unlinkat(int folder, const char *path, int flags) {
    struct place place;
    if (!is_overlaid(path)) return syscall(SYS_unlinkat, folder, path, flags);
    // The lookup drops a final slash or dot, with which the kernel refuses to remove a link's target or the folder.
    const char *name = strrchr(path, '/') ? strrchr(path, '/') + 1 : path;
    if (is_dots(name)) return fail(flags & AT_REMOVEDIR ? EINVAL : EISDIR);
    return look_up(folder, path, false, &place) ? -1 : remove_entry(&place, flags & AT_REMOVEDIR);
}

static int wrap_unlink(const char *path) { return wrap_unlinkat(AT_FDCWD, path, 0); }
static int wrap_rmdir(const char *path) { return wrap_unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }
static int wrap_remove(const char *path) { return !wrap_unlink(path) ? 0 : errno == EISDIR ? wrap_rmdir(path) : -1; }

static int wrap_renameat2(int folder, const char *path, int new_folder, const char *new_path, unsigned flags) {
    struct place from, to;
    if (is_overlaid(path) && is_overlaid(new_path)) {
        if (look_up(folder, path, false, &from) || look_up(new_folder, new_path, false, &to)) return -1;
        if (from.layer != SHARED || to.layer != SHARED || from.is_redirected || to.is_redirected) {
            if (flags & ~RENAME_NOREPLACE) return fail(EINVAL);
            return flags && to.exists ? fail(EEXIST) : rename_entry(&from, &to);
        }
    }
    return syscall(flags ? SYS_renameat2 : SYS_renameat, folder, path, new_folder, new_path, flags);
}

static int wrap_renameat(int folder, const char *path, int new_folder, const char *new_path) {
    return wrap_renameat2(folder, path, new_folder, new_path, 0);
}
static int wrap_rename(const char *path, const char *new_path) { return wrap_renameat(AT_FDCWD, path, AT_FDCWD, new_path); }

static int wrap_linkat(int folder, const char *source, int new_folder, const char *path, int flags) {
    struct place from, to;
    if (!is_overlaid(source) || !strncmp(source, "/proc/", 6)) {  // an open file gets a name
        REDIRECT(new_folder, false, CREATE, -1);
        return syscall(SYS_linkat, folder, source, new_folder, path, flags);
    }
    if (look_up(folder, source, flags & AT_SYMLINK_FOLLOW, &from) || look_up(new_folder, path, false, &to)) return -1;
    return link_entry(&from, &to);
}

static int wrap_link(const char *source, const char *path) { return wrap_linkat(AT_FDCWD, source, AT_FDCWD, path, 0); }

// Listing folders. The stream of a merged folder returns a list that was made when it was opened.

static struct stream {
    DIR *folder;
    struct listing list;
    size_t position;
    struct stream *next;
} *_Atomic streams;
static atomic_flag streams_lock;

static struct stream *find_stream(DIR *folder, bool removes) {
    if (!streams) return NULL;
    while (atomic_flag_test_and_set(&streams_lock)) {}
    struct stream *before = NULL, *found = streams;
    for (; found && found->folder != folder; found = found->next) before = found;
    if (found && removes && before) before->next = found->next;
    if (found && removes && !before) streams = found->next;
    atomic_flag_clear(&streams_lock);
    return found;
}

static DIR *open_stream(int file, int parent, const char *path) {
    struct place place;
    struct listing list;
    if (get_mode() == OFF || look_up(parent, path, true, &place)) return ORIGINAL(fdopendir)(file);
    if (!place.is_merged) {
        if (place.layer == REAL) record(LISTED, place.path, 0);
        return ORIGINAL(fdopendir)(file);
    }
    if (list_folder(&place, &list)) return NULL;
    struct stream *stream = malloc(sizeof *stream);
    DIR *folder = stream ? ORIGINAL(fdopendir)(file) : NULL;
    if (!folder) {
        free(list.entries);
        free(stream);
        return NULL;
    }
    while (atomic_flag_test_and_set(&streams_lock)) {}
    *stream = (struct stream){folder, list, 0, streams};
    streams = stream;
    atomic_flag_clear(&streams_lock);
    return folder;
}

static DIR *wrap_fdopendir(int file) { return open_stream(file, file, ""); }

static DIR *wrap_opendir(const char *path) {
    int file = wrap_open(path, O_RDONLY | O_DIRECTORY | O_NONBLOCK | O_CLOEXEC, 0);
    DIR *folder = file < 0 ? NULL : open_stream(file, AT_FDCWD, path);
    if (file >= 0 && !folder) close(file);
    return folder;
}

static struct dirent64 *wrap_readdir(DIR *folder) {
    struct stream *stream = find_stream(folder, false);
    if (!stream) return ORIGINAL(readdir64)(folder);
    if (stream->position == stream->list.size) return NULL;
    struct dirent64 *entry = (void *)(stream->list.entries + stream->position);
    stream->position += entry->d_reclen;
    return entry;
}

static void wrap_rewinddir(DIR *folder) {
    struct stream *stream = find_stream(folder, false);
    if (stream) stream->position = 0;
    ORIGINAL(rewinddir)(folder);
}

static int wrap_closedir(DIR *folder) {
    struct stream *stream = find_stream(folder, true);
    if (stream) free(stream->list.entries);
    free(stream);
    return ORIGINAL(closedir)(folder);
}

// Starting programs

static bool is_inherited(void) { return get_mode() == COPY_ON_WRITE; }

static int redirect_program(const char **path, bool searches, char *const arguments[], struct place *place) {
    char candidate[PATH_MAX];
    if (!searches || strchr(*path, '/')) {
        if (redirect(AT_FDCWD, path, true, INSPECT, place)) return -1;
    } else {
        for (const char *folders = getenv("PATH") ?: "/bin:/usr/bin";; folders++) {
            int length = strcspn(folders, ":");
            snprintf(candidate, sizeof candidate, "%.*s/%s", length ?: 1, length ? folders : ".", *path);
            bool is_found = !look_up(AT_FDCWD, candidate, true, place) && place->exists;
            if (is_found && S_ISREG(place->status.st_mode) && !sys_access(locate(place), X_OK)) break;
            if (!*(folders += length)) return fail(ENOENT);
        }
        if (place->is_redirected) *path = locate(place);
    }
    if (sys_access(locate(place), X_OK)) return -1;
    return admit_program(place->path, locate(place), arguments) ? 0 : fail(EACCES);
}

#define PREPARE_PROGRAM(searches, failure)                              \
    struct place place;                                                 \
    char *extended[count_strings(environment) + 3];                     \
    char text[measure_preload(environment)];                            \
    if (is_inherited() && *path) {                                      \
        if (redirect_program(&path, searches, arguments, &place))       \
            return failure;                                             \
        add_preload(environment, extended, text);                       \
        environment = extended;                                         \
    }

static int wrap_execve(const char *path, char *const arguments[], char *const environment[]) {
    PREPARE_PROGRAM(false, -1)
    return syscall(SYS_execve, path, arguments, environment);
}

static int wrap_execvpe(const char *path, char *const arguments[], char *const environment[]) {
    PREPARE_PROGRAM(true, -1)
    return ORIGINAL(execvpe)(path, arguments, environment);
}

static int wrap_execv(const char *path, char *const arguments[]) { return wrap_execve(path, arguments, environ); }
static int wrap_execvp(const char *path, char *const arguments[]) { return wrap_execvpe(path, arguments, environ); }

#define LIST_CALL(name, target, environment)                                                \
    static int wrap_##name(const char *path, char *first, ...) {                            \
        va_list list;                                                                       \
        size_t count = 1;                                                                   \
        va_start(list, first);                                                              \
        for (char *each = first; each; each = va_arg(list, char *)) count++;                \
        va_end(list);                                                                       \
        char *arguments[count];                                                             \
        arguments[0] = first;                                                               \
        va_start(list, first);                                                              \
        for (size_t index = 1; index < count; index++) arguments[index] = va_arg(list, char *); \
        char **variables = environment;                                                     \
        va_end(list);                                                                       \
        return target(path, arguments, variables);                                          \
    }
LIST_CALL(execl, wrap_execve, environ)
LIST_CALL(execlp, wrap_execvpe, environ)
LIST_CALL(execle, wrap_execve, va_arg(list, char **))

#define SPAWN_CALL(name, searches)                                                                                  \
    static int wrap_##name(pid_t *child, const char *path, const posix_spawn_file_actions_t *actions,               \
                           const posix_spawnattr_t *options, char *const arguments[], char *const environment[]) {  \
        PREPARE_PROGRAM(searches, errno)                                                                            \
        return ORIGINAL(name)(child, path, actions, options, arguments, environment);                               \
    }
SPAWN_CALL(posix_spawn, false)
SPAWN_CALL(posix_spawnp, true)

static int wrap_system(const char *command) {
    if (is_inherited()) export_preload();
    return ORIGINAL(system)(command);
}

static FILE *wrap_popen(const char *command, const char *mode) {
    if (is_inherited()) export_preload();
    return ORIGINAL(popen)(command, mode);
}

// The exported names. Variants that end in `64`, `_2` or `_chk` take the same first arguments.

#define SAME(X, name) X(name, wrap_##name)
#define LARGE(X, name) SAME(X, name) X(name##64, wrap_##name)
#define WRAPPERS(X)                                                                                                    \
    LARGE(X, open) X(__open_2, wrap_open) X(__open64_2, wrap_open) X(openat, open_file) X(openat64, open_file)         \
    X(__openat_2, open_file) X(__openat64_2, open_file) LARGE(X, creat) LARGE(X, fopen) LARGE(X, freopen)              \
    X(posix_spawn_file_actions_addopen, wrap_addopen) LARGE(X, truncate) SAME(X, dlopen)                               \
    LARGE(X, mkostemps) LARGE(X, mkostemp) LARGE(X, mkstemps) LARGE(X, mkstemp) SAME(X, mkdtemp)                       \
    LARGE(X, fstatat) LARGE(X, stat) LARGE(X, lstat) X(__xstat, wrap_xstat) X(__xstat64, wrap_xstat)                   \
    X(__lxstat, wrap_lxstat) X(__lxstat64, wrap_lxstat) X(__fxstatat, wrap_fxstatat) X(__fxstatat64, wrap_fxstatat)    \
    LARGE(X, fstat) X(__fxstat, wrap_fxstat) X(__fxstat64, wrap_fxstat)                                                \
    SAME(X, statx) LARGE(X, statfs) LARGE(X, statvfs) SAME(X, ftok) SAME(X, faccessat) SAME(X, access)                 \
    SAME(X, eaccess) X(euidaccess, wrap_eaccess) SAME(X, readlinkat) X(__readlinkat_chk, wrap_readlinkat)              \
    SAME(X, readlink) X(__readlink_chk, wrap_readlink) SAME(X, realpath) X(__realpath_chk, wrap_realpath)              \
    X(canonicalize_file_name, wrap_canonicalize) SAME(X, chdir) SAME(X, getcwd) X(__getcwd_chk, wrap_getcwd)           \
    SAME(X, fchmodat) SAME(X, chmod) SAME(X, lchmod) SAME(X, fchmod) SAME(X, fchownat) SAME(X, chown) SAME(X, lchown)  \
    SAME(X, fchown) SAME(X, utimensat) SAME(X, futimens) SAME(X, utimes) SAME(X, utime)                                \
    SAME(X, getxattr) SAME(X, lgetxattr) SAME(X, listxattr) SAME(X, llistxattr) SAME(X, setxattr) SAME(X, lsetxattr)   \
    SAME(X, removexattr) SAME(X, lremovexattr) SAME(X, mkdirat) SAME(X, mkdir) SAME(X, mknodat) SAME(X, mknod)         \
    X(__xmknod, wrap_xmknod) SAME(X, mkfifoat) SAME(X, mkfifo) SAME(X, symlinkat) SAME(X, symlink) SAME(X, unlinkat)   \
    SAME(X, unlink) SAME(X, rmdir) SAME(X, remove) SAME(X, renameat2) SAME(X, renameat) SAME(X, rename)                \
    SAME(X, linkat) SAME(X, link) SAME(X, fdopendir) SAME(X, opendir) LARGE(X, readdir) SAME(X, rewinddir)             \
    SAME(X, closedir) SAME(X, execve) SAME(X, execvpe) SAME(X, execv) SAME(X, execvp) SAME(X, execl) SAME(X, execlp)   \
    SAME(X, execle) SAME(X, posix_spawn) SAME(X, posix_spawnp) SAME(X, system) SAME(X, popen)

#define EXPORT(name, function) PUBLIC extern __typeof(function) export_##name __asm__(#name) __attribute__((alias(#function)));
WRAPPERS(EXPORT)

#define ENTRY(name, function) {#name, function},
const struct wrapper wrappers[] = {WRAPPERS(ENTRY){}};
