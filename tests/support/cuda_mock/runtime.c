// The CUDA runtime, the driver and NVML without a GPU: memory is host memory, and kernels do nothing.
// The package's docstring lists the variables that control it.
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
#include "driver_types.h"

#define MEMORY (16L << 30)
#define HOST -1

static int owner;  // The process that has started the driver.
static int visible, physical[8], has_context[8];
static __thread int current;
static long held[8], handles;
static struct { char *start; size_t size; int device; } blocks[65536];
static int block_count;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static int setting(const char *name, int otherwise) { return getenv(name) ? atoi(getenv(name)) : otherwise; }

static void record(const char *event, int device) {
    FILE *log = fopen(getenv("MOCK_LOG"), "a");
    fprintf(log, "%d %s %d %ld\n", getpid(), event, physical[device], held[device]);
    fclose(log);
}

// Starts the driver, which no fork can use afterwards.
static int start_driver(void) {
    if (!owner) {
        owner = getpid();
        char *names = strdup(getenv("CUDA_VISIBLE_DEVICES") ?: "0,1,2,3,4,5,6,7"), *rest;
        for (char *name = strtok_r(names, ",", &rest); name; name = strtok_r(NULL, ",", &rest)) {
            int gpu = atoi(strncmp(name, "MIG-", 4) ? name : name + 4);
            if (gpu < 0 || gpu >= setting("MOCK_GPUS", 1)) break;
            physical[visible++] = gpu;
        }
        record("start", 0);
    }
    return owner != getpid() ? cudaErrorInitializationError : visible ? 0 : cudaErrorNoDevice;
}

static int open_context(int device) {
    if (setting("MOCK_CONTEXT_ERROR", 0)) return setting("MOCK_CONTEXT_ERROR", 0);
    if (!__sync_lock_test_and_set(&has_context[device], 1)) record("context", device);
    return 0;
}

#define TRY(call) { int error = (call); if (error) return error; }
#define STARTED TRY(setting("MOCK_DRIVER", CUDA) < CUDA ? cudaErrorInsufficientDriver : start_driver())

static int allocate(void **start, size_t size, int device) {
    STARTED TRY(open_context(current))
    *start = mmap(0, size ?: 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    pthread_mutex_lock(&lock);
    blocks[block_count++] = (typeof(*blocks)){*start, size, device};
    if (device != HOST) held[device] += size, record("held", device);
    pthread_mutex_unlock(&lock);
    return 0;
}

int cudaFree(void *start) {
    pthread_mutex_lock(&lock);
    for (int i = 0; i < block_count; i++) {
        if (blocks[i].start != start) continue;
        if (blocks[i].device != HOST) held[blocks[i].device] -= blocks[i].size, record("held", blocks[i].device);
        munmap(start, blocks[i].size);
        blocks[i] = blocks[--block_count];
    }
    pthread_mutex_unlock(&lock);
    return 0;
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *found, char *address) {
    STARTED
    *found = (struct cudaPointerAttributes){.device = -2};
    pthread_mutex_lock(&lock);
    for (int i = 0; i < block_count; i++) {
        if (address < blocks[i].start || address >= blocks[i].start + blocks[i].size) continue;
        found->type = blocks[i].device == HOST ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
        found->device = blocks[i].device == HOST ? 0 : blocks[i].device;
    }
    pthread_mutex_unlock(&lock);
    return 0;
}

int cudaGetDeviceProperties(struct cudaDeviceProp *found, int device) {
    STARTED
    *found = (struct cudaDeviceProp){
        .name = "Mock GPU", .major = 8, .totalGlobalMem = MEMORY, .multiProcessorCount = 80, .warpSize = 32,
        .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 2048, .maxBlocksPerMultiProcessor = 32,
        .sharedMemPerBlock = 49152, .sharedMemPerBlockOptin = 163840, .sharedMemPerMultiprocessor = 163840,
        .regsPerBlock = 65536, .regsPerMultiprocessor = 65536, .l2CacheSize = 1 << 22, .textureAlignment = 512,
        .maxGridSize = {2147483647, 65535, 65535}, .maxThreadsDim = {1024, 1024, 64},
    };
    return 0;
}

int cudaDeviceGetAttribute(int *value, int name) {
    STARTED
    *value = name == cudaDevAttrComputeCapabilityMajor ? 8 : name == cudaDevAttrComputeCapabilityMinor ? 0
           : name == cudaDevAttrWarpSize ? 32 : name == cudaDevAttrMultiProcessorCount ? 80 : 1024;
    return 0;
}

int cudaFuncGetAttributes(struct cudaFuncAttributes *found) {
    *found = (typeof(*found)){.maxThreadsPerBlock = 1024, .ptxVersion = 80, .binaryVersion = 80, .numRegs = 32};
    return 0;
}

int cudaGetDeviceCount(int *count) { *count = 0; STARTED *count = visible; return 0; }
int cudaGetDevice(int *device) { STARTED *device = current; return 0; }
int cudaSetDevice(int device) { STARTED return device < visible ? open_context(current = device) : cudaErrorInvalidDevice; }
int cudaDriverGetVersion(int *version) { *version = setting("MOCK_DRIVER", CUDA); return 0; }
int cudaRuntimeGetVersion(int *version) { *version = CUDA; return 0; }
int cudaMalloc(void **start, size_t size) { return allocate(start, size, current); }
int cudaHostAlloc(void **start, size_t size) { return allocate(start, size, HOST); }
int cudaFreeHost(void *start) { return cudaFree(start); }
int cudaMemGetInfo(size_t *free, size_t *total) { STARTED *total = MEMORY, *free = MEMORY - held[current]; return 0; }
int cudaMemcpyAsync(void *to, void *from, size_t size) { STARTED memmove(to, from, size); return 0; }
int cudaMemcpy(void *to, void *from, size_t size) { return cudaMemcpyAsync(to, from, size); }
int cudaMemcpyPeerAsync(void *to, int a, void *from, int b, size_t size) { return cudaMemcpyAsync(to, from, size); }
int cudaMemsetAsync(void *to, int value, size_t size) { STARTED memset(to, value, size); return 0; }
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0, *greatest = -3; return 0; }

// A graph is empty, so a replay computes nothing. As on CUDA, a wait spoils the capture.
static void *captured;
static int capture_status;
static long captures;
int cudaStreamBeginCapture(void *stream) { captured = stream, capture_status = 1, captures++; return 0; }
int cudaStreamIsCapturing(void *stream, int *status) { STARTED *status = stream == captured ? capture_status : 0; return 0; }
int cudaStreamGetCaptureInfo(void *stream, int *status, long *id, void **graph) {
    if (id) *id = captures;
    if (graph) *graph = &captures;
    return cudaStreamIsCapturing(stream, status);
}
int cudaStreamSynchronize(void *stream) {
    if (stream != captured || !capture_status) return 0;
    capture_status = 2;
    return cudaErrorStreamCaptureUnsupported;
}
int cudaStreamEndCapture(void *stream, void **graph) {
    int is_spoilt = capture_status == 2;
    capture_status = 0, *graph = is_spoilt ? NULL : &captures;
    return is_spoilt ? cudaErrorStreamCaptureInvalidated : 0;
}
int cudaGraphGetNodes(void *graph, void *nodes, size_t *count) { *count = 1; return 0; }

int cudaDeviceCanAccessPeer(int *can) { *can = 0; return 0; }
int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *count) { *count = 2; return 0; }
int __cudaPushCallConfiguration(void) { return 1; }  // Skips the launch.

int cuInit(void) { return start_driver(); }
int cuDeviceGetCount(int *count) { *count = visible; return owner == getpid() ? 0 : cudaErrorInitializationError; }
int cuDevicePrimaryCtxGetState(int device, int *flags, int *active) { *flags = 0, *active = has_context[device]; return 0; }
int cuCtxGetCurrent(void **context) { *context = &owner; return 0; }
int cuDevicePrimaryCtxRetain(void **context) { return cuCtxGetCurrent(context); }
int cuGetErrorString(int error, const char **text) { *text = "mock"; return 0; }
int cuDriverGetVersion(int *version) { return cudaDriverGetVersion(version); }
int nvmlDeviceGetCount_v2(int *count) { *count = setting("MOCK_GPUS", 1); return 0; }

#define CREATES(name) \
    int name(long *handle) { STARTED *handle = __sync_add_and_fetch(&handles, 16); return open_context(current); }
#define SUCCEEDS(name) int name(void) { return 0; }
#include "stubs.h"
