// Changes in the upper layer. Each fails where the same change to the real files would lack permission.
#include "overlay.h"

#include <sys/sendfile.h>

static int check_parent(struct place *place) {
    if (place->has_private_parent) return 0;
    char *slash = strrchr(place->path, '/');
    *slash = 0;
    long result = sys_access(*place->path ? place->path : "/", W_OK | X_OK);
    *slash = '/';
    return result && errno != ENOENT ? -1 : 0;
}

static int merge_folder(const char *upper) {
    struct stat status;
    if (!sys_lstat(upper, &status) && S_ISLNK(status.st_mode)) sys_unlink(upper, 0);  // a marker
    return sys_mkdir(upper, MERGED_BIT | S_IRWXU) && errno != EEXIST ? -1 : 0;
}

// Give an entry its parents in the upper layer, and remove its marker.
static int clear_slot(struct place *place) {
    for (char *slash = place->path; !place->has_private_parent && (slash = strchr(slash + 1, '/'));) {
        *slash = 0;
        int result = merge_folder(place->upper);
        *slash = '/';
        if (result) return -1;
    }
    if (place->has_marker) sys_unlink(place->upper, 0);
    place->has_marker = false;
    return 0;
}

static int copy_file(const char *from, const struct stat *status, const char *to, bool has_content) {
    if (S_ISLNK(status->st_mode)) {
        char target[PATH_MAX] = {};
        return sys_readlink(from, target, sizeof target - 1) < 0 ? -1 : sys_symlink(target, to);
    }
    if (!S_ISREG(status->st_mode)) return fail(EPERM);
    int source = has_content ? sys_open(from, O_RDONLY, 0) : -1;
    if (has_content && source < 0) return -1;
    int copy = sys_open(to, O_WRONLY | O_CREAT | O_EXCL, S_IRUSR | S_IWUSR);
    long result = copy < 0 ? -1 : 0;
    while (has_content && copy >= 0 && (result = sendfile(copy, source, NULL, 1 << 30)) > 0) {}
    int error = errno;
    if (copy >= 0) {
        struct timespec times[] = {status->st_atim, status->st_mtim};
        syscall(SYS_fchmod, copy, status->st_mode & ALLPERMS);
        syscall(SYS_utimensat, copy, NULL, times, 0);
        close(copy);
        if (result) sys_unlink(to, 0);
    }
    if (has_content) close(source);
    return result ? fail(error) : 0;
}

// Let the caller create the entry at locate(place).
int prepare_creation(struct place *place) {
    if (place->layer == SHARED) return 0;
    if (place->exists) return fail(EEXIST);
    if (check_parent(place) || clear_slot(place)) return -1;
    record(CREATED, place->path, 0);
    place->layer = PRIVATE;
    place->exists = place->is_redirected = true;
    place->status.st_size = 0;
    return 0;
}

// Let the caller change an existing entry at locate(place). `flags` are those of open(), or 0 for the metadata.
int prepare_change(struct place *place, int flags) {
    if (place->layer == SHARED) return 0;
    if (!place->exists) return fail(ENOENT);
    if (place->layer == REAL) {
        bool is_owner = !geteuid() || geteuid() == place->status.st_uid;
        if ((flags || !is_owner) && sys_access(place->path, W_OK)) return -1;
        if (clear_slot(place)) return -1;
        if (copy_file(place->path, &place->status, place->upper, !(flags & O_TRUNC)) && errno != EEXIST) return -1;
        place->layer = PRIVATE;
        place->is_redirected = true;
    }
    record(flags & O_TRUNC ? TRUNCATED : flags & O_APPEND ? APPENDED : WRITTEN, place->path, place->status.st_size);
    return 0;
}

static int require_empty(struct place *place) {
    struct listing list;
    bool is_empty = true;
    if (list_folder(place, &list)) return -1;
    FOR_EACH(entry, list) is_empty &= is_dots(entry->d_name);
    free(list.entries);
    return is_empty ? 0 : fail(ENOTEMPTY);
}

// A merged folder that looks empty still has markers.
static void remove_markers(const struct place *place) {
    struct place upper = {.layer = PRIVATE};
    struct listing list;
    strcpy(upper.upper, place->upper);
    upper.path = upper.upper;
    if (list_folder(&upper, &list)) return;
    int folder = sys_open(place->upper, O_PATH, 0);
    FOR_EACH(entry, list) syscall(SYS_unlinkat, folder, entry->d_name, 0);
    close(folder);
    free(list.entries);
}

// Hide the real entry behind one that has left the upper layer.
static int mark_absent(struct place *place) {
    record(REMOVED, place->path, 0);
    place->layer = PRIVATE;
    place->exists = place->is_merged = place->is_closed = false;
    if (place->has_private_parent) return 0;
    if (clear_slot(place) || sys_symlink(ABSENT_MARKER, place->upper)) return -1;
    place->has_marker = true;
    return 0;
}

int remove_entry(struct place *place, bool is_folder) {
    int flags = is_folder ? AT_REMOVEDIR : 0;
    if (place->layer == SHARED) return sys_unlink(place->path, flags);
    if (!place->exists) return fail(ENOENT);
    if (S_ISDIR(place->status.st_mode) != is_folder) return fail(is_folder ? ENOTDIR : EISDIR);
    if (check_parent(place) || (is_folder && require_empty(place))) return -1;
    if (place->is_merged) remove_markers(place);
    if ((place->is_merged || place->layer == PRIVATE) && sys_unlink(place->upper, flags)) return -1;
    return mark_absent(place);
}

// Move an entry that the kernel cannot: a real one, or one on another file system.
static int move_by_copying(struct place *from, const char *to) {
    if (!S_ISDIR(from->status.st_mode)) {
        if (from->layer == REAL) record_read(from);
        return copy_file(locate(from), &from->status, to, true) ? -1 : remove_entry(from, false);
    }
    struct listing list;
    struct {
        struct place place;
        char from[2 * PATH_MAX], to[2 * PATH_MAX];
    } *child;  // on the heap, because the recursion may be deep
    if (sys_mkdir(to, (from->status.st_mode & ACCESSPERMS) | S_IRWXU) || list_folder(from, &list)) return -1;
    int result = (child = malloc(sizeof *child)) ? 0 : -1;
    FOR_EACH(entry, list) {
        if (result || is_dots(entry->d_name)) continue;
        snprintf(child->from, sizeof child->from, "%s/%s", from->path, entry->d_name);
        snprintf(child->to, sizeof child->to, "%s/%s", to, entry->d_name);
        result = look_up(AT_FDCWD, child->from, false, &child->place) ? -1 : move_by_copying(&child->place, child->to);
    }
    if (!result) {  // the markers of its entries have made the folder a merged one
        strcpy(child->from, from->path);
        result = look_up(AT_FDCWD, child->from, false, from) ? -1 : remove_entry(from, true);
    }
    free(child);
    free(list.entries);
    return result;
}

int rename_entry(struct place *from, struct place *to) {
    if (from->layer == SHARED && to->layer == SHARED) return sys_rename(from->path, to->path);
    if (!from->exists) return fail(ENOENT);
    size_t length = strlen(from->path);
    if (!strncmp(from->path, to->path, length) && !to->path[length]) return 0;
    if (!strncmp(from->path, to->path, length) && to->path[length] == '/') return fail(EINVAL);
    if (check_parent(from) || (to->exists && remove_entry(to, S_ISDIR(from->status.st_mode)))) return -1;
    if (prepare_creation(to)) return -1;
    if (from->layer != REAL && !from->is_merged) {
        if (!sys_rename(locate(from), locate(to))) return from->layer == SHARED ? 0 : mark_absent(from);
        if (errno != EXDEV) return -1;
    }
    return move_by_copying(from, locate(to));
}

// A link to a real file becomes a copy, because a write through the link would change that file.
int link_entry(struct place *from, struct place *to) {
    if (!from->exists) return fail(ENOENT);
    if (prepare_creation(to)) return -1;
    if (from->layer != REAL) {
        if (!syscall(SYS_linkat, AT_FDCWD, locate(from), AT_FDCWD, locate(to), 0)) return 0;
        if (errno != EXDEV || from->layer == to->layer) return -1;
    }
    if (from->layer == REAL) record_read(from);
    return copy_file(locate(from), &from->status, locate(to), true);
}

// Let a new temporary file or folder be real. Its name is unique, and it may hold sockets.
void share_new(const char *path) {
    struct place place;
    if (look_up(AT_FDCWD, path, false, &place) || place.exists || place.layer != REAL) return;
    if (!clear_slot(&place)) sys_symlink(SHARED_MARKER, place.upper);
}

PUBLIC void overlay_share_new(const char *path) { share_new(path); }
