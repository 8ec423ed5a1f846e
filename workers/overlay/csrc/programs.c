// Child programs, which get the overlay through LD_PRELOAD. A program that ignores it uses the real files.
#include "overlay.h"

#include <dlfcn.h>
#include <elf.h>

#define PRELOAD "LD_PRELOAD"

// `ctypes.util.find_library` reads the output of the first. The second writes only its own run's files.
static const char *const TRUSTED[] = {"ldconfig", "ldconfig.real", "wandb-core", NULL};
// The type and the name of the note with a Go program's build id. Go makes its system calls itself.
static const char GO_NOTE[] = {4, 0, 0, 0, 'G', 'o', 0, 0};

static const char *find_library(void) {
    Dl_info info;
    dladdr(overlay_folder, &info);
    return info.dli_fname;
}

static bool accepts_preload(const char *actual) {
    union {
        Elf64_Ehdr elf;
        char bytes[4096];
    } head = {};
    struct stat status;
    int file = sys_open(actual, O_RDONLY, 0);
    if (file < 0) return errno != EACCES;
    long size = read(file, &head, sizeof head - 1);
    syscall(SYS_fstat, file, &status);
    close(file);
    if (size < (long)sizeof head.elf || memcmp(head.bytes, ELFMAG, SELFMAG)) return true;  // a script
    bool changes_user = status.st_mode & S_ISUID && status.st_uid != getuid();
    bool changes_group = status.st_mode & S_ISGID && status.st_gid != getgid();
    if (changes_user || changes_group || head.bytes[EI_CLASS] != ELFCLASS64) return false;
    if (memmem(head.bytes, size, GO_NOTE, sizeof GO_NOTE)) return false;
    for (size_t index = 0; index < head.elf.e_phnum; index++) {
        size_t offset = head.elf.e_phoff + index * sizeof(Elf64_Phdr);
        if (offset + sizeof(Elf64_Phdr) > (size_t)size) break;
        if (((Elf64_Phdr *)(head.bytes + offset))->p_type == PT_INTERP) return true;
    }
    return false;  // statically linked
}

PUBLIC bool overlay_accepts_preload(const char *program) { return accepts_preload(program); }

// Let the view show a path's real entry, beside its private ones. With `is_deep`, do so for all below it too.
// `upper` ends with `path`, and has room for more.
static void expose_entry(char *upper, const char *path, bool is_deep) {
    struct stat status;
    if (has_target(upper, ABSENT_MARKER)) sys_unlink(upper, 0);
    if (sys_lstat(upper, &status)) {
        sys_symlink(REAL_MARKER, upper);  // its parent may be closed
        return;
    }
    if (!S_ISDIR(status.st_mode)) return;
    bool was_private = !(status.st_mode & MERGED_BIT);
    if (was_private) sys_mkdir(path, status.st_mode & 0777);  // the program expects the script's new folder
    if (!was_private && (!is_deep || status.st_mode & SHARING_BIT)) return;
    sys_chmod(upper, MERGED_BIT | S_IRWXU | (is_deep ? 0 : CLOSED_BIT));
    _Alignas(struct dirent64) char buffer[2048];
    struct listing batch = {buffer};
    size_t length = strlen(upper);
    int folder = sys_open(upper, O_RDONLY | O_DIRECTORY, 0);
    for (long size; (size = syscall(SYS_getdents64, folder, buffer, sizeof buffer)) > 0;) {
        batch.size = size;
        FOR_EACH(entry, batch) {
            if (is_dots(entry->d_name) || strlen(path) + strlen(entry->d_name) + 2 > PATH_MAX) continue;
            sprintf(upper + length, "/%s", entry->d_name);
            if (was_private) record(CREATED, path, 0);  // a merged folder is not published as a whole
            if (is_deep) expose_entry(upper, path, true);
            upper[length] = 0;
        }
    }
    close(folder);
}

// Show what a program writes to an absolute path among its arguments, also in the form --option=PATH.
static void expose_argument(const char *argument) {
    struct place place;
    const char *value = *argument == '/' ? argument : strstr(argument, "=/");
    if (!value || (look_up(AT_FDCWD, value + (*value == '='), true, &place) && errno != ENOENT)) return;
    if (place.layer == SHARED || !place.path[1]) return;
    record(EXPOSED, place.path, place.exists && S_ISREG(place.status.st_mode));
    for (char *end = place.path; (end = strchr(end + 1, '/'));) {
        char parent[sizeof place.upper];
        *(char *)mempcpy(parent, place.upper, end - place.upper) = 0;
        expose_entry(parent, parent + (place.path - place.upper), false);
    }
    expose_entry(place.upper, place.path, true);
}

bool admit_program(const char *path, const char *actual, char *const arguments[]) {
    for (const char *const *name = TRUSTED; *name; name++)
        if (!strcmp(strrchr(path, '/') + 1, *name)) return true;
    if (accepts_preload(actual)) return true;
    size_t count = count_strings(arguments);
    for (size_t index = 0; index < count; index++) {
        if (strcmp(basename(arguments[index]), "rm")) continue;
        record(BLOCKED, path, 0);  // as in `sudo rm`, which a later run would apply to the job's output
        return false;
    }
    record(UNWRAPPED, path, 0);
    for (size_t index = 1; index < count; index++) expose_argument(arguments[index]);
    return true;
}

size_t count_strings(char *const strings[]) {
    size_t count = 0;
    while (strings && strings[count]) count++;
    return count;
}

static const char *find_preload(char *const environment[]) {
    for (; environment && *environment; environment++)
        if (!strncmp(*environment, PRELOAD "=", sizeof PRELOAD)) return *environment + sizeof PRELOAD;
    return "";
}

// Return the bytes that add_preload needs for its variables. The caller provides them, as it may follow a vfork.
size_t measure_preload(char *const environment[]) { return 2 * PATH_MAX + strlen(find_preload(environment)); }

// Copy an environment, with the overlay's two variables first.
void add_preload(char *const environment[], char *extended[], char *text) {
    const char *others = find_preload(environment);
    const char *library = find_library();
    *extended++ = text;
    text = stpcpy(text, PRELOAD "=");
    if (!strstr(others, library)) text = stpcpy(stpcpy(text, library), *others ? ":" : "");
    *extended++ = text = stpcpy(text, others) + 1;
    strcpy(stpcpy(text, FOLDER_VARIABLE "="), overlay_folder);
    for (; environment && *environment; environment++) {
        bool is_replaced = !strncmp(*environment, PRELOAD "=", sizeof PRELOAD) ||
                           !strncmp(*environment, FOLDER_VARIABLE "=", sizeof FOLDER_VARIABLE);
        if (!is_replaced) *extended++ = *environment;
    }
    *extended = NULL;
}

// Set the variables for system() and popen(), which take no environment.
void export_preload(void) {
    char *extended[count_strings(environ) + 3];
    char text[measure_preload(environ)];
    add_preload(environ, extended, text);
    setenv(PRELOAD, extended[0] + sizeof PRELOAD, true);
    setenv(FOLDER_VARIABLE, overlay_folder, true);
}
