/* LD_PRELOAD library that makes MKL select its kernels by instruction set, also on CPUs of other vendors than Intel. */
int mkl_serv_intel_cpu_true(void) { return 1; }
