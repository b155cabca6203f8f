// Ranks that stay: whenever rank 0 finds the file "step.N", a number goes around the ring, all add
// up their ranks, and rank 0 notes both in "steps". The file "end" ends them.
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

// MPI itself would spin, and there are many more ranks than cores.
static void await(MPI_Request *request) {
    for (int done = 0; MPI_Test(request, &done, MPI_STATUS_IGNORE), !done;) {
        usleep(20000);
    }
}

int main(int argc, char **argv) {
    int rank, size;
    MPI_Request request;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    for (int step = 0;; step++) {
        int ends = 0, token = 0, sum = 0;
        char name[32];
        snprintf(name, sizeof name, "step.%d", step);
        while (rank == 0 && access(name, F_OK) && !(ends = !access("end", F_OK))) {
            usleep(20000);
        }
        MPI_Ibcast(&ends, 1, MPI_INT, 0, MPI_COMM_WORLD, &request);
        await(&request);
        if (ends) {
            return MPI_Finalize();
        }
        MPI_Request before;
        MPI_Irecv(&token, 1, MPI_INT, (rank + size - 1) % size, 0, MPI_COMM_WORLD, &before);
        if (rank != 0) {
            await(&before);
        }
        int next = rank == 0 ? 1 : token + 1;
        MPI_Isend(&next, 1, MPI_INT, (rank + 1) % size, 0, MPI_COMM_WORLD, &request);
        await(&request);
        await(&before);
        MPI_Iallreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD, &request);
        await(&request);
        if (rank == 0) {
            FILE *steps = fopen("steps", "a");
            fprintf(steps, "step %d: ring of %d, sum %d\n", step, token, sum);
            fclose(steps);
        }
    }
}
