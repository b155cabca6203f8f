"""Moves guarantees to the sibling roles that want them: python controller.py CPUS FLOOR ROLE...

Each role always owns FLOOR of the CPUS. The rest follows demand. Replace `divide` with your own rule.
"""

import sys
import time

from mete import MeteError
from mete.admin import Admin
from mete.admin.v1.admin_pb2 import ChangeRolesRequest, ChangeRolesResponse, RoleNumbers

INTERVAL_SECONDS = 1


def divide(total: int, floor: int, demand: dict[str, float]) -> dict[str, int]:
    """Gives one CPU at a time to the role of whose demand the least is met."""
    owned = dict.fromkeys(demand, floor)
    for _ in range(total - floor * len(demand)):
        if wanting := [role for role in demand if owned[role] < demand[role]]:
            owned[min(wanting, key=lambda role: owned[role] / demand[role])] += 1
    return owned


def adjust(admin: Admin, total: int, floor: int, roles: list[str]) -> None:
    # `basis` is the expected revision: the call fails if a role has changed since.
    request = ChangeRolesRequest(basis=admin.status().revision)
    cpus = {role: next((it for it in admin.role(role).numbers if it.kind == "cpu"), RoleNumbers()) for role in roles}
    owned = divide(total, floor, {role: it.demand / 1000 for role, it in cpus.items()})
    for role, count in owned.items():
        if cpus[role].guarantee != count * 1000:
            request.roles.add(path=role).quota.guarantee.add(kind="cpu", amount=count * 1000)
    if request.roles:
        # In one call, so that the guarantees never add up to more than the total.
        admin.call(request, ChangeRolesResponse)
        print(owned, flush=True)


def main(total: int, floor: int, roles: list[str]) -> None:
    with Admin() as admin:
        while True:
            try:
                adjust(admin, total, floor, roles)
            except MeteError as error:
                # The last guarantees stay in force, and the next round starts afresh.
                print(error, file=sys.stderr)
            time.sleep(INTERVAL_SECONDS)


if __name__ == "__main__":
    match sys.argv[1:]:
        case [cpus, each, *names] if names and (cpus + each).isdigit() and int(each) * len(names) <= int(cpus):
            main(int(cpus), int(each), names)
        case _:
            sys.exit(__doc__)
