#!/usr/bin/env python3
"""All ranks report to rank 0, which must be on MASTER_ADDR, as with torch.distributed."""

import os
import socket
import subprocess

host, rank = os.environ["MASTER_ADDR"], int(os.environ["SLURM_PROCID"])
if rank == 0:
    assert socket.gethostname() == host
    with socket.create_server((host, 0)) as server:
        with open("port.new", "w") as file:
            print(server.getsockname()[1], file=file)
        os.rename("port.new", "port")
        peers = range(1, int(os.environ["WORLD_SIZE"]))
        os.write(1, f"joined: {sorted(server.accept()[0].recv(1)[0] for _ in peers)}\n".encode())
    os.remove("port")
else:
    subprocess.run(["await", "port"], check=True)
    with open("port") as file, socket.create_connection((host, int(file.read()))) as peer:
        peer.sendall(bytes([rank]))
