"""Calculates what three larger machines can do, from the rows `roles` and `cores` of tools/request-cost.

All functions are pure. docs/sizing.md lists the assumptions.
"""

from dataclasses import dataclass

from large_data_cluster import Figures

# The loads of both rows.
LOADS = ("small", "write", "read")
MACHINES = 3
CORES = 16
# The share of the cores, the disk and the network that can be used before queues grow.
USABLE = 0.8


@dataclass(frozen=True)
class Hardware:
    """The disk and the network of one machine."""

    synced_gb_per_s: float
    # In each direction.
    network_gbit_per_s: float


HARDWARE = (Hardware(1, 10), Hardware(4, 50))


def per_machine(roles: Figures, unit: str) -> float:
    """Returns what a request of the cluster costs each machine: it leads one shard in three, and follows in the others."""
    return (roles[f"leader_{unit}"] + (MACHINES - 1) * roles[f"follower_{unit}"]) / MACHINES


def limits(roles: Figures, hardware: Hardware) -> dict[str, float]:
    """Returns the requests per second of the cluster that each resource allows. A resource without use is left out."""
    supply_and_cost = {
        "CPU": (CORES * 1e6, per_machine(roles, "us")),
        "disk": (hardware.synced_gb_per_s * 1e6, per_machine(roles, "written_kb")),
        # A machine receives nearly every byte of a write, and sends nearly every byte of a read.
        "network": (hardware.network_gbit_per_s * 1e6 / 8, roles["network_kb"] / MACHINES),
    }
    # Less than 10 bytes per request are the background of an idle node.
    return {name: USABLE * supply / cost for name, (supply, cost) in supply_and_cost.items() if cost >= 0.01}


def predicted_per_s(one_core: Figures, cores: int, cpus: int) -> float:
    """Returns the rate that the CPU term predicts for one node, if it shares `cpus` with a load generator of one thread."""
    node_us, generator_us = one_core["leader_us"], one_core["generator_cpu_us"]
    return 1e6 / max(node_us / cores, generator_us, (node_us + generator_us) / cpus)


def limit_table(rows: dict[str, Figures]) -> list[list[str]]:
    """Returns a head, and a line for each measured load and each kind of hardware."""
    resources = ("CPU", "disk", "network")
    table = [["", "disk, network", "µs per machine", *(f"{name} allows" for name in resources), "first limit"]]
    for load in LOADS:
        roles = rows.get(f"roles, {load}", {})
        for hardware in HARDWARE if roles else ():
            rates = limits(roles, hardware)
            table.append([load, f"{hardware.synced_gb_per_s} GB/s, {hardware.network_gbit_per_s} Gbit/s",
                          f"{per_machine(roles, 'us'):.1f}",
                          *(f"{round(rates[name], -3):,.0f}" if name in rates else "-" for name in resources),
                          min(rates, key=rates.__getitem__)])
    return table


def check_table(rows: dict[str, Figures], cpus: int) -> list[list[str]]:
    """Returns a head, and lines that compare one node's measured rate with the prediction from its cost with one core."""
    table = [["", "cores", "node's µs", "generator's share", "CPUs idle", "predicted/s", "measured/s", "measured/predicted"]]
    for load in LOADS:
        for cores in (1, 2):
            if (base := rows.get(f"cores 1, {load}")) and (row := rows.get(f"cores {cores}, {load}")):
                predicted = predicted_per_s(base, cores, cpus)
                table.append([load, str(cores), f"{row['leader_us']:.1f}", f"{row['generator_percent']:.0f} %",
                              f"{row['idle_percent']:.0f} %", f"{predicted:,.0f}", f"{row['per_s']:,.0f}",
                              f"{row['per_s'] / predicted:.2f}"])
    return table
