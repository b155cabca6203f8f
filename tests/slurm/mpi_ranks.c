// Prints, for each rank, the lowest rank that shares its node. With the argument "abort" or
// "crash", the last rank fails while the others wait for it. With "wait", all wait for the file
// "go" between MPI_Init and their work.
#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

// Under any launcher, MPICH 4.0 over UCX's TCP transport can deadlock in MPI_Finalize: one rank waits
// in this call for a peer that no longer polls. This definition replaces the library's.
void *ucp_disconnect_nb(void *endpoint) { return NULL; }

int main(int argc, char **argv) {
    int rank, size, leader;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    if (argc > 1 && strcmp(argv[1], "wait") == 0) {
        argc = 1;
        MPI_Barrier(MPI_COMM_WORLD);
        if (rank == 0) {
            FILE *marker = fopen("waiting", "a");
            fputs("once\n", marker);
            fclose(marker);
        }
        while (access("go", F_OK) != 0) {
            usleep(50000);
        }
    }
    if (argc > 1 && rank == size - 1) {
        if (strcmp(argv[1], "abort") == 0) {
            MPI_Abort(MPI_COMM_WORLD, 7);
        }
        raise(SIGTERM);
    }
    if (argc > 1) {
        MPI_Recv(&leader, 1, MPI_INT, size - 1, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    }

    MPI_Comm node;
    int leaders[size];
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Allreduce(&rank, &leader, 1, MPI_INT, MPI_MIN, node);
    MPI_Gather(&leader, 1, MPI_INT, leaders, 1, MPI_INT, 0, MPI_COMM_WORLD);
    for (int i = 0; rank == 0 && i < size; i++) {
        printf("%d%c", leaders[i], i == size - 1 ? '\n' : ' ');
    }
    MPI_Comm_free(&node);
    return MPI_Finalize();
}
