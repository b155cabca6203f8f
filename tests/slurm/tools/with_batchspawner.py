"""JupyterHub's spawner starts a server, keeps it through an outage and stops it."""

import asyncio
import os
import pwd
from unittest.mock import Mock

from batchspawner import SlurmSpawner
from batchspawner.batchspawner import JobStatus
from harness import outage, wait_until
from jupyterhub.objects import Hub


async def main():
    user = Mock(url="/user/a/", escaped_name="a")
    user.name = pwd.getpwuid(os.getuid()).pw_name
    spawner = SlurmSpawner(
        user=user,
        hub=Hub(),
        db=Mock(),
        # No sudo and no real server. The variables say where the test's cluster is.
        exec_prefix="",
        batchspawner_singleuser_cmd="",
        cmd=["sh -c 'touch serving; exec sleep 600'"],
        env_keep=["PATH", *(it for it in os.environ if it.startswith("METE_"))],
        req_homedir=os.getcwd(),
    )
    spawner.mock_port = 8888
    host, _ = await spawner.start()
    assert host in ("n1", "n2", "n3"), host
    wait_until(lambda: os.path.exists("serving"), "the server")
    job = spawner.job_id
    with outage():
        assert await spawner.poll() is None and spawner.job_id == job
        assert spawner.state_isunknown(), spawner.job_status
    assert await spawner.query_job_status() == JobStatus.RUNNING
    await spawner.stop()
    while await spawner.poll() is None:
        await asyncio.sleep(0.2)


asyncio.run(asyncio.wait_for(main(), 120))
