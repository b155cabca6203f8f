//! The stored form of the clock's jumps.

use mete_model::{Span, Timestamp};
use mete_proto::internal::v1 as stored;
use mete_state::timeline::Timeline;

pub(super) fn put(timeline: &Timeline) -> stored::SnapshotTimeline {
    let outages = timeline.outages.iter().map(|it| stored::SnapshotOutage {
        start_ms: it.start.0,
        end_ms: it.end.0,
    });
    stored::SnapshotTimeline {
        outages: outages.collect(),
        skipped_ms: timeline.skipped.0,
        agent_timeout_ms: timeline.agent_timeout.0,
    }
}

pub(super) fn read(timeline: &stored::SnapshotTimeline) -> Timeline {
    let outages = timeline.outages.iter();
    Timeline {
        outages: outages
            .map(|it| Timestamp(it.start_ms)..Timestamp(it.end_ms))
            .collect(),
        skipped: Span(timeline.skipped_ms),
        agent_timeout: Span(timeline.agent_timeout_ms),
    }
}
