// Prints what a GPU program would find: the GPUs that NVML lists, and its device variables.
#include <dlfcn.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>

static void *library(const char *name) {
  void *loaded = dlopen(name, RTLD_NOW);
  if (!loaded) errx(1, "%s", dlerror());
  return loaded;
}

int main(void) {
  char text[96];
  // CUDA creates missing nodes, so hiding them is not enough.
  for (int minor = 0; minor < 8; minor++) {
    snprintf(text, sizeof text, "/dev/nvidia%d", minor);
    mknod(text, S_IFCHR | 0666, makedev(195, minor));
  }
  library("libcuda.so.1");
  void *nvml = library("libnvidia-ml.so.1"), *gpu;
  int (*init)(void) = dlsym(nvml, "nvmlInit_v2");
  int (*handle)(unsigned, void **) = dlsym(nvml, "nvmlDeviceGetHandleByIndex_v2");
  int (*uuid)(void *, char *, unsigned) = dlsym(nvml, "nvmlDeviceGetUUID");
  for (unsigned index = 0; !handle(index, &gpu) && !uuid(gpu, text, sizeof text); index++) {
    if (init()) errx(1, "cannot initialize NVML");
    if (open("/dev/nvidia-uvm", O_RDWR) < 0 && errno != ENXIO) err(1, "/dev/nvidia-uvm");
    printf("%s%s", index ? "," : "", text);
  }
  printf(";%s;%s\n", getenv("METE_DEVICES") ?: "", getenv("CUDA_VISIBLE_DEVICES") ?: "unset");
}
