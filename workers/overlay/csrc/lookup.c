// Path lookup through both layers, and the journal.
#include "overlay.h"

#include <sys/mman.h>

#define MAX_LINKS 40

char overlay_folder[PATH_MAX];
static char upper_root[PATH_MAX];
static size_t upper_length;
static char journal[PATH_MAX];
static const volatile char *shared_mode;  // a mapped file, so that child processes follow a change
static bool is_initialized;

// Use the overlay in a folder. Return 0, or an error number.
PUBLIC int overlay_open(const char *folder) {
    char path[PATH_MAX];
    is_initialized = true;
    if (strlen(folder) > PATH_MAX / 2) return ENAMETOOLONG;
    strcpy(overlay_folder, folder);
    upper_length = stpcpy(stpcpy(upper_root, folder), "/upper") - upper_root;
    strcpy(stpcpy(journal, folder), "/journal");
    strcpy(stpcpy(path, folder), "/mode");
    int file = sys_open(path, O_RDONLY, 0);
    if (file < 0) return errno;
    void *page = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (page == MAP_FAILED) return errno;
    shared_mode = page;
    return 0;
}

// In a child process, another library's constructor may call a wrapper before this one has run.
__attribute__((constructor)) static void initialize(void) {
    if (is_initialized) return;
    is_initialized = true;
    const char *folder = getenv(FOLDER_VARIABLE);
    if (folder && overlay_open(folder)) {
        dprintf(STDERR_FILENO, "Muster: cannot open the overlay in %s\n", folder);
        _exit(126);
    }
}

enum mode get_mode(void) {
    initialize();
    return shared_mode ? *shared_mode : OFF;
}

// The file is opened each time, because a program may close descriptors that it does not know.
void record(enum event event, const char *path, long size) {
    bool is_observation = event == MISSED || event == LISTED || event == READ;
    if (is_observation && get_mode() != COPY_ON_WRITE) return;
    char line[PATH_MAX + 32];
    int saved = errno;
    int length = snprintf(line, sizeof line, "%c%ld %s", event, size, path);
    int file = sys_open(journal, O_WRONLY | O_APPEND, 0);
    if ((file < 0 || write(file, line, length + 1) <= length) && !is_observation) {
        dprintf(STDERR_FILENO, "Muster: cannot write %s: %s\n", journal, strerror(errno));
        _exit(126);  // the change would be lost
    }
    close(file);
    errno = saved;
}

void record_read(const struct place *place) {
    record(READ, place->path, place->status.st_mtim.tv_sec * 1000000000UL + place->status.st_mtim.tv_nsec);
}

// Convert the kernel's name of an open file or folder to the one that the process sees.
bool strip_upper(char *path) {
    if (!upper_length || strncmp(path, upper_root, upper_length) || path[upper_length] != '/') return false;
    memmove(path, path + upper_length, strlen(path + upper_length) + 1);
    return true;
}

const char *locate(const struct place *place) { return place->layer == PRIVATE ? place->upper : place->path; }

static bool is_within(const char *path, const char *folder) {
    size_t length = strlen(folder);
    return !strncmp(path, folder, length) && (path[length] == '/' || !path[length]);
}

bool has_target(const char *link, const char *marker) {
    char target[32];
    long length = sys_readlink(link, target, sizeof target);
    return length == (long)strlen(marker) && !memcmp(target, marker, length);
}

// Replace the description of a folder with that of its entry, whose name has been appended to the path.
static int step_down(struct place *place) {
    struct stat upper;
    bool is_in_upper = place->is_merged || place->layer == PRIVATE;
    bool shows_real = place->layer != PRIVATE && !place->is_closed;
    bool is_shared = place->is_sharing;
    place->has_private_parent = place->layer == PRIVATE && !place->is_merged;
    place->is_merged = place->is_closed = place->is_sharing = place->has_marker = false;
    if (place->layer != SHARED) place->layer = REAL;
    if (is_in_upper && !sys_lstat(place->upper, &upper)) {
        bool is_link = S_ISLNK(upper.st_mode);
        if (S_ISDIR(upper.st_mode) && upper.st_mode & MERGED_BIT) {
            // The real folder represents both, because `rm` and rmtree check that a folder's inode does not change.
            place->is_merged = true;
            place->is_closed = upper.st_mode & CLOSED_BIT;
            place->is_sharing = upper.st_mode & SHARING_BIT;
            place->exists = true;
            if (!sys_lstat(place->path, &place->status) && S_ISDIR(place->status.st_mode)) return 0;
        } else if (is_link && has_target(place->upper, SHARED_MARKER)) {
            place->layer = SHARED;
            place->has_marker = shows_real = true;
        } else if (is_link && has_target(place->upper, REAL_MARKER)) {
            place->has_marker = shows_real = true;
        } else if (is_link && has_target(place->upper, ABSENT_MARKER)) {
            place->has_marker = true;
            shows_real = false;
        }
        if (!place->has_marker) {
            place->layer = PRIVATE;
            place->status = upper;
            place->exists = place->is_redirected = true;
            return 0;
        }
    } else if (is_shared) {
        place->layer = SHARED;
    }
    place->exists = shows_real && !sys_lstat(place->path, &place->status);
    if (!shows_real) place->layer = PRIVATE;
    return shows_real && !place->exists && errno != ENOENT ? -1 : 0;
}

// Make a path absolute. `pending` has PATH_MAX bytes.
static int start_lookup(int folder, const char *path, char *pending, struct place *place) {
    long length = 0;
    if (*path != '/') {
        char link[32];
        snprintf(link, sizeof link, "/proc/self/fd/%d", folder);
        length = folder == AT_FDCWD ? syscall(SYS_getcwd, pending, PATH_MAX) : sys_readlink(link, pending, PATH_MAX - 1);
        if (length < 0) return fail(folder == AT_FDCWD ? errno : EBADF);
        if (folder != AT_FDCWD) pending[length] = 0;
        if (*pending != '/') return fail(ENOTDIR);
        place->is_redirected = strip_upper(pending);
        length = strlen(pending);
        if (*path) pending[length++] = '/';
    }
    if (length + strlen(path) >= PATH_MAX) return fail(ENAMETOOLONG);
    strcpy(pending + length, path);
    return 0;
}

// Replace the part of `pending` before `rest` with the path of `place`.
static int restart_at(const struct place *place, char *pending, const char *rest) {
    size_t length = strlen(place->path);
    if (length + strlen(rest) >= PATH_MAX) return fail(ENAMETOOLONG);
    memmove(pending + length, rest, strlen(rest) + 1);
    memcpy(pending, place->path, length);
    return 1;
}

// Replace a symbolic link's path with its target.
static int read_target(struct place *place, char *name) {
    char target[PATH_MAX];
    long length = sys_readlink(locate(place), target, sizeof target - 1);
    if (length < 0) return -1;
    target[length] = 0;
    char *start = *target == '/' ? place->path : name;
    if (start - place->path + length >= PATH_MAX) return fail(ENAMETOOLONG);
    strcpy(start, target);
    return 0;
}

// Walk down from the root. Return 1 if a link or `..` has changed `pending`, so that the walk must start again.
static int walk(char *pending, bool follows, struct place *place, int *links) {
    char *end = place->path;
    strcpy(end, "/");
    place->layer = REAL;
    place->exists = place->is_merged = true;
    place->is_closed = place->is_sharing = place->has_marker = place->has_private_parent = false;
    sys_lstat("/", &place->status);
    for (char *rest = pending; *(rest += strspn(rest, "/"));) {
        size_t length = strcspn(rest, "/");
        char *name = rest;
        rest += length;
        if (length == 1 && *name == '.') continue;
        if (length == 2 && !strncmp(name, "..", 2)) {
            *strrchr(place->path, '/') = 0;
            return restart_at(place, pending, rest);
        }
        *end++ = '/';
        end = mempcpy(end, name, length);
        *end = 0;
        if (is_within(place->path, "/proc") || is_within(place->path, "/sys")) {  // only the kernel can follow its links
            strcpy(end, rest);
            place->layer = SHARED;
            place->is_merged = false;
            place->exists = !sys_lstat(place->path, &place->status);
            return 0;
        }
        if (step_down(place)) return -1;
        if (!place->exists) {
            if (place->layer == REAL) record(MISSED, place->path, 0);
            return rest[strspn(rest, "/")] ? fail(ENOENT) : 0;
        }
        if (S_ISLNK(place->status.st_mode) && (follows || *rest)) {
            if (++*links > MAX_LINKS) return fail(ELOOP);
            return read_target(place, end - length) ? -1 : restart_at(place, pending, rest);
        }
        if (*rest && !S_ISDIR(place->status.st_mode)) return fail(ENOTDIR);
    }
    return 0;
}

// Find an entry, whose parent must exist. An empty path means the descriptor's own file. Return 0, or -1 with errno.
int look_up(int folder, const char *path, bool follows, struct place *place) {
    char pending[PATH_MAX];
    int saved = errno;
    int links = 0;
    int result;
    place->path = stpcpy(place->upper, upper_root);
    place->is_redirected = false;
    if (start_lookup(folder, path, pending, place)) return -1;
    while ((result = walk(pending, follows, place, &links)) > 0) {}
    if (result) return -1;
    if (place->layer == REAL && !place->is_merged && get_mode() == WRITE_THROUGH) place->layer = SHARED;
    errno = saved;
    return 0;
}

// Append the visible entries of one layer of a folder. A name that both layers have counts in the real one.
static int read_layer(struct place *place, bool is_upper, struct listing *list) {
    _Alignas(struct dirent64) char buffer[8192];
    struct listing batch = {buffer};
    struct place child = *place;
    size_t length = strlen(place->upper);
    long size;
    int file = sys_open(is_upper ? place->upper : place->path, O_RDONLY | O_DIRECTORY, 0);
    if (file < 0) return -1;
    child.path = child.upper + (place->path - place->upper);
    while ((size = syscall(SYS_getdents64, file, buffer, sizeof buffer)) > 0) {
        char *grown = realloc(list->entries, list->size + size + sizeof(struct dirent64));
        if (!grown) {
            size = -1;
            break;
        }
        list->entries = grown;
        batch.size = size;
        FOR_EACH(entry, batch) {
            bool is_visible = is_upper == (place->layer == PRIVATE);
            if (place->is_merged && !is_dots(entry->d_name)) {
                child.layer = place->layer;
                child.is_merged = true;
                child.is_closed = place->is_closed;
                snprintf(child.upper + length, sizeof child.upper - length, "/%s", entry->d_name);
                is_visible = step_down(&child) ? !is_upper : child.exists;
                if (is_visible && child.layer == PRIVATE) entry->d_type = IFTODT(child.status.st_mode);
                if (is_upper) is_visible &= child.layer == PRIVATE && sys_lstat(child.path, &child.status);
            }
            if (!is_visible) continue;
            memcpy(list->entries + list->size, entry, entry->d_reclen);
            list->size += entry->d_reclen;
        }
    }
    close(file);
    return size;
}

// List a folder. The real entries keep their order, on which a dataset's order may depend. The caller frees the list.
int list_folder(struct place *place, struct listing *list) {
    int saved = errno;
    *list = (struct listing){};
    if (place->layer == REAL) record(LISTED, place->path, 0);
    bool has_upper = place->layer == PRIVATE || place->is_merged;
    if ((place->layer != PRIVATE && read_layer(place, false, list)) || (has_upper && read_layer(place, true, list))) {
        free(list->entries);
        return -1;
    }
    errno = saved;
    return 0;
}
