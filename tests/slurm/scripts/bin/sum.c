#include <mpi.h>
#include <stdio.h>

// Avoids a deadlock in MPICH 4.0; see mpi_ranks.c.
void *ucp_disconnect_nb(void *endpoint) { return NULL; }

int main(int argc, char **argv) {
  int rank, size, sum;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  printf("rank %d of %d: sum %d\n", rank, size, sum);
  return MPI_Finalize();
}
