/* LD_PRELOAD library that reports CORES cores through every interface that MindSpore and oneDNN query. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <unistd.h>

int get_nprocs(void) { return CORES; }
int get_nprocs_conf(void) { return CORES; }

long sysconf(int name) {
    long (*real)(int) = dlsym(RTLD_NEXT, "sysconf");
    return name == _SC_NPROCESSORS_ONLN || name == _SC_NPROCESSORS_CONF ? CORES : real(name);
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *mask) {
    CPU_ZERO_S(size, mask);
    for (int core = 0; core < CORES; core++) CPU_SET_S(core, size, mask);
    return 0;
}

/* oneDNN reads the cores per socket, and each core's share of the L3 cache, with the CPUID instruction. */
unsigned _ZN4dnnl4impl3cpu8platform13get_num_coresEv(void) { return CORES; }

unsigned _ZN4dnnl4impl3cpu8platform23get_per_core_cache_sizeEi(int level) {
    unsigned (*real)(int) = dlsym(dlopen("libdnnl.so.3", RTLD_LAZY | RTLD_NOLOAD), __func__);
    return level == 3 ? (32u << 20) / CORES : real(level);
}
