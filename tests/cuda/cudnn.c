// cuDNN's tensor and filter descriptors, from whose sizes the plugin allocates some outputs.
#include <stdlib.h>

enum { SUCCESS = 0 };
static const size_t TYPE_BYTES[] = {4, 8, 2, 1, 4};  // by cudnnDataType_t: float, double, half, int8, int32

int cudnnCreateTensorDescriptor(size_t **bytes) {
  *bytes = calloc(1, sizeof(size_t));
  return SUCCESS;
}

int cudnnGetTensorSizeInBytes(const size_t *bytes, size_t *size) {
  *size = *bytes;
  return SUCCESS;
}

int cudnnSetTensorNdDescriptor(size_t *bytes, int type, int count, const int *lengths) {
  *bytes = TYPE_BYTES[type];
  for (int axis = 0; axis < count; axis++) *bytes *= lengths[axis];
  return SUCCESS;
}

int cudnnSetTensorNdDescriptorEx(size_t *bytes, int format, int type, int count, const int *lengths) {
  return cudnnSetTensorNdDescriptor(bytes, type, count, lengths);
}

int cudnnSetTensor4dDescriptor(size_t *bytes, int format, int type, int n, int c, int h, int w) {
  return cudnnSetTensorNdDescriptor(bytes, type, 4, (int[]){n, c, h, w});
}

int cudnnSetFilterNdDescriptor(size_t *bytes, int type, int format, int count, const int *lengths) {
  return cudnnSetTensorNdDescriptor(bytes, type, count, lengths);
}

int cudnnSetFilter4dDescriptor(size_t *bytes, int type, int format, int k, int c, int h, int w) {
  return cudnnSetTensorNdDescriptor(bytes, type, 4, (int[]){k, c, h, w});
}

int cudnnCreateFilterDescriptor(size_t **bytes) __attribute__((alias("cudnnCreateTensorDescriptor")));
int cudnnGetFilterSizeInBytes(const size_t *bytes, size_t *size) __attribute__((alias("cudnnGetTensorSizeInBytes")));
