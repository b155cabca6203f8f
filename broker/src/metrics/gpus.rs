//! The gauges of each GPU and its holders.

use std::collections::BTreeMap;

use mete_common::metrics::Samples;
use mete_proto::admin::v1::GpuRow;

/// Adds the gauges of one node's rows.
pub(super) fn add(rows: &[GpuRow], names_holders: bool, samples: &mut Samples) {
    for holders in rows.chunk_by(|one, next| one.id == next.id) {
        let gpu = &holders[0];
        let labels = [
            ("node", &*gpu.node),
            ("gpu", &*gpu.id),
            ("class", &*gpu.class),
        ];
        samples.gauge(
            "gpu_healthy",
            "Whether the GPU is healthy",
            &labels,
            (gpu.state != "unhealthy").into(),
        );
        // Holders whose labels are equal make one series.
        let mut shares = BTreeMap::<Vec<(&str, &str)>, u32>::new();
        for row in holders.iter().filter(|it| it.share_milli > 0) {
            let names = [("holder", &*row.holder), ("user", &*row.user)]
                .into_iter()
                .filter(|_| names_holders);
            let all = labels
                .into_iter()
                .chain(names)
                .chain([("role", &*row.role)]);
            *shares.entry(all.collect()).or_default() += row.share_milli;
        }
        for (labels, milli) in shares {
            samples.gauge(
                "gpu_granted_ratio",
                "The holder's share of the GPU",
                &labels,
                f64::from(milli) / 1000.0,
            );
        }
        let Some(load) = &gpu.load else { continue };
        samples.gauge(
            "gpu_memory_used_bytes",
            "Memory in use on a held GPU",
            &labels,
            load.memory_bytes as f64,
        );
        if let Some(percent) = load.busy_percent {
            samples.gauge(
                "gpu_busy_ratio",
                "Utilization of a held GPU",
                &labels,
                f64::from(percent) / 100.0,
            );
            samples.gauge(
                "gpu_idle_seconds",
                "Time since a held GPU was last busy",
                &labels,
                load.idle_ms as f64 / 1000.0,
            );
        }
    }
}
