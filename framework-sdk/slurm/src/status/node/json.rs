//! Nodes, partitions and the lines of `sinfo` as in `--json`.

use mete_proto::admin::v1::Node;
use serde_json::{Map, Value};

use super::{
    Group, address, amount, architecture, busy, cpus, features, free_memory, gres, gres_used, idle,
    idle_cpus, is_available, load, names, other_cpus, port, reason, reservation, shape, state,
    tres, used_cpus,
};
use crate::status::json::{EMPTY, list, number, object, set, unset, wrap};

/// A node as in `scontrol show node`. The group's partition lists all that the node is in.
pub fn node(group: &Group) -> Option<Value> {
    let node = group.nodes.first()?;
    let [sockets, cores, threads] = shape(node);
    let partitions: Vec<&str> = group.partition.split_terminator(',').collect();
    let deactivation = node.deactivation.as_ref();
    let changed_ms = deactivation.map_or(node.state_since_ms, |it| it.since_ms);
    Some(object! {
        "name": node.name.as_str(), "hostname": node.name.as_str(), "address": address(node),
        "port": port(node), "architecture": architecture(node), "operating_system": "Linux",
        "version": node.version.as_str(), "partitions": partitions,
        "state": state(node).2.split('+').collect::<Value>(),
        "reason": reason(node).unwrap_or_default(), "reservation": reservation(node),
        "reason_changed_at": number(if is_available(node) { 0 } else { changed_ms / 1_000 }),
        "reason_set_by_user": deactivation.map_or("", |it| &it.actor),
        "boards": 1, "sockets": sockets, "cores": cores, "threads": threads,
        "cpus": cpus(node), "alloc_cpus": used_cpus(node), "effective_cpus": cpus(node),
        "alloc_idle_cpus": cpus(node) - used_cpus(node),
        "real_memory": amount(&node.total, |it| it.memory_bytes >> 20),
        "alloc_memory": amount(&node.granted, |it| it.memory_bytes >> 20),
        "temporary_disk": amount(&node.total, |it| it.disk_bytes >> 20),
        "gres": gres(node), "gres_used": gres_used(node),
        "tres": tres(group, |it| &it.total, 0), "tres_used": tres(group, |it| &it.granted, 0),
        "tres_weighted": used_cpus(node) as f64, "weight": 1, "gres_drained": "N/A",
        "cpu_load": load(node).unwrap_or(0), "free_mem": number(free_memory(node)),
        "next_state_after_reboot": ["INVALID"], "cert_flags": EMPTY, "energy.current_watts": unset();

        list(features(node)) => "features active_features",
        "" => "burstbuffer_network_address cluster_name comment extra gpu_spec instance_id \
            instance_type mcs_label owner specialized_cpus topology",
        0 => "energy.average_watts energy.base_consumed_energy energy.consumed_energy \
            energy.last_collected energy.previous_consumed_energy res_cores_per_gpu \
            cpu_binding specialized_cores specialized_memory",
        number(0) => "boot_time last_busy resume_after slurmd_start_time tls_cert_last_renewal",
        Map::new() => "external_sensors power",
    })
}

fn sum(group: &Group, count: fn(&Node) -> u64) -> u64 {
    group.nodes.iter().map(|it| count(it)).sum()
}

/// A partition as in `scontrol show partition`.
pub fn partition(group: &Group) -> Value {
    object! {
        ..group.terms.json(),
        "name": group.partition.as_str(), "cpus.total": sum(group, cpus),
        "nodes.configured": names(group), "nodes.total": group.nodes.len(),
        "tres.configured": tres(group, |it| &it.total, group.nodes.len()),
    }
}

/// The fields in which the nodes of a [`line()`] agree.
pub const LINE_FIELDS: &str = "Partition,StateComplete,Features,Gres,GresUsed,AllocMem,Reason,User,TimeStamp,Reservation,CPUs,Memory";

/// A line of `sinfo`, with the whole `partition` that it is part of.
pub fn line(group: &Group, partition: &Value) -> Option<Value> {
    let first = node(group)?;
    let mut line = object! {
        "nodes.allocated": sum(group, busy), "nodes.idle": sum(group, idle),
        "nodes.other": sum(group, |it| 1 - busy(it) - idle(it)), "nodes.total": group.nodes.len(),
        "nodes.nodes": group.nodes.iter().map(|it| it.name.as_str()).collect::<Value>(),
        "cpus.allocated": sum(group, used_cpus), "cpus.idle": sum(group, idle_cpus),
        "cpus.other": sum(group, other_cpus), "cpus.total": sum(group, cpus),
        "cpus.per_node.max": partition["maximums"]["cpus_per_node"].clone(),
        "port": first["port"].clone(), "node.state": first["state"].clone(),
        "memory.allocated": first["alloc_memory"].clone(),
        "gres.total": first["gres"].clone(), "gres.used": first["gres_used"].clone(),
        "reason.description": first["reason"].clone(),
        "reason.time": first["reason_changed_at"]["number"].clone(),
        "reason.user": first["reason_set_by_user"].clone(),
        "reservation": first["reservation"].clone(), "partition": partition.clone(),
        "resource_spec.memory": 0;

        features(&group.nodes[0]) => "features.total features.active",
        "" => "cluster comment extra resource_spec.cpus",
        EMPTY => "nodes.hostnames nodes.addresses",
    };
    let mut range = |path: &str, get: fn(&Node) -> Option<u64>| {
        let values = || group.nodes.iter().filter_map(|it| get(it));
        set(&mut line, &format!("{path}.minimum"), values().min().into());
        set(&mut line, &format!("{path}.maximum"), values().max().into());
    };
    range("cpus", |it| Some(cpus(it)));
    range("cpus.load", |it| load(it).or(Some(0)));
    range("sockets", |it| Some(shape(it)[0]));
    range("cores", |it| Some(shape(it)[1]));
    range("threads", |it| Some(shape(it)[2]));
    range("disk", |it| {
        Some(amount(&it.total, |it| it.disk_bytes >> 20))
    });
    range("memory", |it| {
        Some(amount(&it.total, |it| it.memory_bytes >> 20))
    });
    range("memory.free", free_memory);
    range("weight", |_| Some(1));
    wrap(&mut line, "memory.free.minimum memory.free.maximum");
    Some(line)
}
