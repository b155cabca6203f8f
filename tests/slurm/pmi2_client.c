// A client of Slurm's libpmi2: each rank prints a value from its neighbour and a node attribute.
#include <assert.h>
#include <slurm/pmi2.h>
#include <stdio.h>

int main(void) {
    int spawned, size, rank, app, len, found;
    char job[256], key[32], value[64], shared[64];
    assert(PMI2_Init(&spawned, &size, &rank, &app) == 0);
    assert(PMI2_Job_GetId(job, sizeof job) == 0);
    snprintf(key, sizeof key, "key-%d", rank);
    snprintf(value, sizeof value, "from=%d", rank);
    assert(PMI2_KVS_Put(key, value) == 0);
    assert(rank % 2 || PMI2_Info_PutNodeAttr("shared", value) == 0);
    assert(PMI2_Info_GetNodeAttr("shared", shared, sizeof shared, &found, 1) == 0);
    assert(PMI2_KVS_Fence() == 0);
    snprintf(key, sizeof key, "key-%d", (rank + 1) % size);
    assert(PMI2_KVS_Get(job, PMI2_ID_NULL, key, value, sizeof value, &len) == 0);
    printf("%d %s %s\n", rank, value, shared);
    return PMI2_Finalize();
}
