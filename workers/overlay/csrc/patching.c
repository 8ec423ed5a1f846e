// Installation of the wrappers in a running process, for which LD_PRELOAD comes too late.
//
// Loaded objects get the wrappers' addresses in their relocated slots. The C library's symbol table gets them too, so
// that the dynamic linker binds later objects to the wrappers before their constructors run.
#include "overlay.h"

#include <link.h>
#include <stdint.h>
#include <sys/mman.h>

#if defined(__x86_64__)
#define HOLDS_ADDRESS(type) ((type) == R_X86_64_JUMP_SLOT || (type) == R_X86_64_GLOB_DAT || (type) == R_X86_64_64)
#else
#define HOLDS_ADDRESS(type) ((type) == R_AARCH64_JUMP_SLOT || (type) == R_AARCH64_GLOB_DAT || (type) == R_AARCH64_ABS64)
#endif

struct object {
    struct dl_phdr_info *info;
    Elf64_Sym *symbols;
    const char *names;
};

static int find_protection(struct dl_phdr_info *info, uintptr_t page, uintptr_t page_size) {
    int protection = 0;
    for (const Elf64_Phdr *segment = info->dlpi_phdr; segment < info->dlpi_phdr + info->dlpi_phnum; segment++) {
        uintptr_t start = info->dlpi_addr + segment->p_vaddr;
        uintptr_t end = start + segment->p_memsz;
        if (page < (start & -page_size) || page >= end) continue;
        if (segment->p_type == PT_GNU_RELRO && page < (end & -page_size)) return PROT_READ;
        if (segment->p_type == PT_LOAD)
            protection = PROT_READ | (segment->p_flags & PF_W ? PROT_WRITE : 0) | (segment->p_flags & PF_X ? PROT_EXEC : 0);
    }
    return protection;
}

static int overwrite(struct dl_phdr_info *info, Elf64_Addr *slot, Elf64_Addr value) {
    uintptr_t size = getpagesize();
    uintptr_t page = (uintptr_t)slot & -size;
    int protection = find_protection(info, page, size);
    if (mprotect((void *)page, size, protection | PROT_WRITE)) return -1;
    *slot = value;
    return mprotect((void *)page, size, protection);
}

// Return a value of the dynamic section, or 0.
static uintptr_t read_value(struct dl_phdr_info *info, Elf64_Sxword tag) {
    for (const Elf64_Phdr *segment = info->dlpi_phdr; segment < info->dlpi_phdr + info->dlpi_phnum; segment++) {
        if (segment->p_type != PT_DYNAMIC) continue;
        for (Elf64_Dyn *entry = (void *)(info->dlpi_addr + segment->p_vaddr); entry->d_tag != DT_NULL; entry++)
            if (entry->d_tag == tag) return entry->d_un.d_val;
    }
    return 0;
}

// The dynamic linker has relocated these addresses, except in read-only sections.
static void *read_address(struct dl_phdr_info *info, Elf64_Sxword tag) {
    uintptr_t value = read_value(info, tag);
    return (void *)(value && value < info->dlpi_addr ? value + info->dlpi_addr : value);
}

static int patch_imports(struct object *object, Elf64_Sxword table, Elf64_Sxword size) {
    Elf64_Rela *entries = read_address(object->info, table);
    size_t count = read_value(object->info, size) / sizeof *entries;
    for (size_t index = table == DT_RELA ? read_value(object->info, DT_RELACOUNT) : 0; index < count; index++) {
        Elf64_Rela *entry = entries + index;
        if (!HOLDS_ADDRESS(ELF64_R_TYPE(entry->r_info)) || entry->r_addend) continue;
        Elf64_Sym *symbol = object->symbols + ELF64_R_SYM(entry->r_info);
        const char *name = object->names + symbol->st_name;
        if (symbol->st_shndx != SHN_UNDEF || !strncmp(name, "_Z", 2)) continue;
        Elf64_Addr *slot = (void *)(object->info->dlpi_addr + entry->r_offset);
        for (const struct wrapper *each = wrappers; each->name; each++)
            if (!strcmp(name, each->name) && overwrite(object->info, slot, (Elf64_Addr)each->function)) return -1;
    }
    return 0;
}

// Redirect every version of a function, which the GNU hash table lists in one chain.
static int patch_export(struct object *object, const struct wrapper *wrapper) {
    struct {
        uint32_t buckets, first_symbol, bloom_words, shift;
        uint64_t bloom[];
    } *table = read_address(object->info, DT_GNU_HASH);
    if (!table) return fail(ENOEXEC);
    uint32_t hash = 5381;
    for (const char *letter = wrapper->name; *letter; letter++) hash = hash * 33 + *letter;
    uint32_t *buckets = (void *)(table->bloom + table->bloom_words);
    uint32_t *chains = buckets + table->buckets;
    Elf64_Addr offset = (Elf64_Addr)wrapper->function - object->info->dlpi_addr;
    for (uint32_t index = buckets[hash % table->buckets]; index; index++) {
        Elf64_Sym *symbol = object->symbols + index;
        bool matches = symbol->st_shndx != SHN_UNDEF && !strcmp(object->names + symbol->st_name, wrapper->name);
        if (matches && overwrite(object->info, &symbol->st_value, offset)) return -1;
        if (chains[index - table->first_symbol] & 1) break;
    }
    return 0;
}

static int patch_object(struct dl_phdr_info *info, size_t size, void *unused) {
    struct object object = {info, read_address(info, DT_SYMTAB), read_address(info, DT_STRTAB)};
    if (!object.symbols) return 0;
    const char *name = object.names + read_value(info, DT_SONAME);
    // Before glibc 2.34, the last two define some of the functions.
    if (strcmp(name, "libc.so.6") && strcmp(name, "libpthread.so.0") && strcmp(name, "libdl.so.2"))
        return patch_imports(&object, DT_RELA, DT_RELASZ) || patch_imports(&object, DT_JMPREL, DT_PLTRELSZ);
    for (const struct wrapper *each = wrappers; each->name; each++)
        if (patch_export(&object, each)) return -1;
    return 0;
}

// Return 0, or an error number.
PUBLIC int overlay_install(void) {
    return dl_iterate_phdr(patch_object, NULL) ? errno : 0;
}
