"""A framework in Python: three tasks, each run once, whatever breaks meanwhile.

Make the stubs, then run it against `mete dev`, from the top of the repository:
    pip install -r framework-sdk/examples/python/requirements.txt && mkdir -p stubs
    python -m grpc_tools.protoc -Iproto --python_out=stubs --grpc_python_out=stubs \\
        proto/mete/types/v1/*.proto proto/mete/framework/v1/framework.proto
    PYTHONPATH=stubs python framework-sdk/examples/python/hello.py 127.0.0.1:7443

It keeps nothing: when a stream breaks, and also when a new process takes over, the broker's
snapshot says what was launched, what lives, and which statuses nobody has answered.
"""

import sys
import time

import grpc
from mete.framework.v1 import framework_pb2 as fw
from mete.framework.v1.framework_pb2_grpc import FrameworkServiceStub
from mete.types.v1 import types_pb2 as types

EACH = {"cpu_milli": 100, "memory_bytes": 32 << 20}
CLAIM = types.Claim(id="hello", role="dev", shape=types.Shape(**EACH), count=3)
TAKEN = types.Resources(**EACH)
SPEC = types.TaskSpec(command=["sh", "-c", "sleep 2; echo hello"])


def follow(broker, me):
    """One stream, from its snapshot on. Ends when all tasks are over."""
    launched, live, version = 0, set(), 0
    for event in broker.Subscribe(
        fw.SubscribeRequest(name="hello-python", roles=["dev"], incarnation=me.incarnation)
    ):
        statuses = [event.status] if event.HasField("status") else []
        if event.HasField("subscribed"):
            me.framework_id = event.subscribed.framework_id
            me.incarnation = event.subscribed.incarnation
        for run in event.snapshot.runs:
            live.add(run.run.task)
            statuses += run.unacknowledged
        for claim in event.snapshot.claims:
            launched = claim.launched
        version = max(version, event.snapshot.demand_version)
        if event.HasField("snapshot_end") and version == 0:
            broker.UpdateDemand(fw.UpdateDemandRequest(header=me, version=1, upsert=[CLAIM]))
        for offer in event.offers.offers:  # What is not launched goes back with the same call.
            names = [f"hello-{launched + at}" for at in range(offer.slots)]
            launches = [
                fw.Launch(run=types.Run(task=name, attempt=1), claim=offer.claim, resources=TAKEN)
                for name in names
            ]
            accept = fw.AcceptRequest(header=me, offers=[offer.id], launches=launches, specs=[SPEC])
            if all(answer.verdict.code == "OK" for answer in broker.Accept(accept).launches):
                launched += len(names)
                live.update(names)
        for status in statuses:
            task, phase = status.run.run.task, types.TaskPhase.Name(status.phase)
            print(task, phase.removeprefix("TASK_PHASE_"), flush=True)
            if status.phase >= types.TASK_PHASE_FINISHED:
                live.discard(task)
            handled = fw.RunSequence(run=status.run.run, sequence=status.sequence)
            broker.Acknowledge(fw.AcknowledgeRequest(header=me, items=[handled]))
        if launched == CLAIM.count and not live:
            return broker.Teardown(fw.TeardownRequest(header=me))
    raise ConnectionError("the stream has ended")


def main(address):
    broker, me = FrameworkServiceStub(grpc.insecure_channel(address)), fw.CallHeader()
    while True:
        try:
            return follow(broker, me)
        except (grpc.RpcError, ConnectionError) as error:
            code = error.code() if isinstance(error, grpc.RpcError) else None
            # Another process has taken over, the framework was torn down, or its role is missing.
            if code in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.PERMISSION_DENIED):
                raise
            print("subscribing again after", code or type(error).__name__, flush=True)
            trailers = dict(error.trailing_metadata() or ()) if code else {}
            target = trailers.get("leader-addr") or address
            broker = FrameworkServiceStub(grpc.insecure_channel(target))
            time.sleep(0.5)


main(sys.argv[1])
