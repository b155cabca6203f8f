//! Simulated traffic between masters: Raft messages, handshakes and snapshot transfers.

use mete_broker::event::{Event, PeerEvent, PeerIdentity};
use mete_broker::replica::{Outgoing, Received};
use mete_broker::store::Manifest;
use mete_state::State;
use tokio::sync::oneshot;

use crate::event_queue::{MILLISECOND, SECOND};
use crate::network::Endpoint;
use crate::variant::Variant;
use crate::world::masters::address;
use crate::world::{SimEvent, World};

/// The sending of a snapshot, as its sender knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sending {
    from: u64,
    generation: u64,
    to: u64,
    index: u64,
}

/// A snapshot between two masters.
#[derive(Debug)]
pub(crate) struct Transfer {
    sending: Sending,
    announcement: Vec<u8>,
    manifest: Manifest,
    content: Option<Vec<u8>>,
    report_lost: bool,
}

impl World {
    /// Reports the snapshots that this master has accepted to their senders.
    pub(super) fn report_taken(&mut self, node: u64) {
        let Some(running) = self.running(node) else {
            return;
        };
        let mut reports = Vec::new();
        running
            .taken
            .retain_mut(|(taken, sending, lost)| match taken.try_recv() {
                Ok(()) => {
                    reports.push((*sending, *lost));
                    false
                }
                Err(oneshot::error::TryRecvError::Empty) => true,
                Err(oneshot::error::TryRecvError::Closed) => false,
            });
        for (sending, lost) in reports {
            self.report(sending, !lost);
        }
    }

    pub(super) fn report(&mut self, sending: Sending, finished: bool) {
        if !finished && self.variant == Some(Variant::SnapshotReportForgotten) {
            return;
        }
        let delay = self.network.delay();
        let reported = SimEvent::TransferReported { sending, finished };
        self.queue.after(delay, reported);
    }

    pub(crate) fn transfer_reported(&mut self, sending: Sending, finished: bool) {
        let Sending {
            from,
            generation,
            to,
            index,
        } = sending;
        if self.is_current_master(from, generation) {
            let sent = PeerEvent::SnapshotSent {
                to,
                index,
                finished,
            };
            self.deliver(from, Event::Peer(sent));
        }
    }

    pub(crate) fn peer_send(&mut self, from: u64, generation: u64, outgoing: Outgoing) {
        // Messages that waited for a crashed process's flush are lost.
        let is_sender_dead = self
            .masters
            .get(&from)
            .is_none_or(|process| process.generation != generation);
        if is_sender_dead {
            return;
        }
        match outgoing {
            Outgoing::Message { to, bytes } => {
                let now = self.now();
                let links = (Endpoint::Master(from), Endpoint::Master(to));
                if !self.knows_address(from, to) {
                    return;
                }
                for arrival in self.network.arrivals(links.0, links.1, now) {
                    let bytes = bytes.clone();
                    self.queue.at(arrival, SimEvent::Frame { from, to, bytes });
                }
            }
            Outgoing::Snapshot {
                to,
                announcement,
                manifest,
            } => self.begin_transfer(from, generation, to, announcement, manifest),
        }
    }

    fn knows_address(&mut self, from: u64, to: u64) -> bool {
        let Some(running) = self.running(from) else {
            // It died after the message had left.
            return true;
        };
        running.sent.lock().directory.contains_key(&to)
    }

    fn begin_transfer(
        &mut self,
        from: u64,
        generation: u64,
        to: u64,
        announcement: Vec<u8>,
        manifest: Manifest,
    ) {
        let Some(running) = self.running(from) else {
            return;
        };
        let mut content = Vec::new();
        let source = running.master.replica().snapshot(&manifest);
        let read = source.map(|mut source| std::io::copy(&mut source, &mut content).is_ok());
        let breaks = !self.faults_ended && self.rng.chance(self.plan.transfer_failures);
        let report_lost = !self.faults_ended && self.rng.chance(self.plan.transfer_failures / 4);
        let reaches = self
            .network
            .reaches(Endpoint::Master(from), Endpoint::Master(to));
        let is_complete = matches!(read, Ok(true)) && reaches && !breaks;
        self.log(|| {
            let (at, bytes) = (manifest.at.index, content.len());
            format!(
                "snapshot {at} from master {from} to {to}: {bytes} bytes, complete: {is_complete}"
            )
        });
        let sending = Sending {
            from,
            generation,
            to,
            index: manifest.at.index,
        };
        let transfer = Transfer {
            sending,
            announcement,
            manifest,
            content: is_complete.then_some(content),
            report_lost,
        };
        let delay = self.rng.between(1, 400) * MILLISECOND;
        self.queue
            .after(delay, SimEvent::TransferEnds(Box::new(transfer)));
    }

    pub(crate) fn transfer_ends(&mut self, transfer: Transfer) {
        let Transfer {
            sending,
            announcement,
            manifest,
            content,
            report_lost,
        } = transfer;
        let Sending { from, to, .. } = sending;
        let reaches = self
            .network
            .reaches(Endpoint::Master(from), Endpoint::Master(to));
        let (Some(content), true, Some(_)) = (content, reaches, self.generation(to)) else {
            return self.report(sending, false);
        };
        let Some(running) = self.running(to) else {
            return;
        };
        let begun = running.master.replica().receive_snapshot(&announcement);
        let written = match begun {
            Ok(Ok(mut writer)) => {
                let written = std::io::Write::write_all(&mut writer, &content);
                written
                    .ok()
                    .and_then(|()| writer.finish(manifest.digest).ok())
            }
            Ok(Err(_)) | Err(_) => None,
        };
        let Some(manifest) = written else {
            return self.report(sending, false);
        };
        let (taken, wait) = oneshot::channel();
        running.taken.push((wait, sending, report_lost));
        let received = Box::new(Received {
            manifest,
            message: announcement,
        });
        let received = PeerEvent::SnapshotReceived { received, taken };
        self.deliver(to, Event::Peer(received));
    }

    pub(crate) fn frame(&mut self, from: u64, to: u64, bytes: Vec<u8>) {
        if self.is_rejected(from, to) {
            self.deliver(from, Event::Peer(PeerEvent::Removed { by: to }));
            return;
        }
        let frames = vec![bytes];
        self.deliver(to, Event::Peer(PeerEvent::Frames { from, frames }));
    }

    /// Whether master `by` would reject `node` because it was removed or has lost its disk.
    fn is_rejected(&mut self, node: u64, by: u64) -> bool {
        let store_id = self
            .masters
            .get(&node)
            .map_or(0, |process| process.store_id);
        let Some(running) = self.running(by) else {
            return false;
        };
        let rejects = |state: &State| state.has_left(node) || state.is_other_store(node, store_id);
        running.master.read_state(rejects)
    }

    /// Each other master sees a refused connection to `node` with probability `permille`. A dead
    /// process usually refuses connections; a dead machine stays silent.
    pub(crate) fn refuse_connections(&mut self, node: u64, permille: u64) {
        let mut rng = self.rng.fork(&format!("{node} refuses at {}", self.now()));
        let others = self.masters.keys().copied().filter(|other| *other != node);
        for other in others.collect::<Vec<_>>() {
            let (from, to) = (Endpoint::Master(other), Endpoint::Master(node));
            if rng.chance(permille) && self.network.reaches(from, to) {
                self.deliver(other, Event::Peer(PeerEvent::Gone { node }));
            }
        }
    }

    /// Repeats the handshake that masters exchange when they connect.
    pub(crate) fn handshake(&mut self, node: u64, generation: u64) {
        if !self.is_current_master(node, generation) {
            return;
        }
        let health = self.running(node).map(|running| running.health());
        let health = health.unwrap_or_default();
        let level = self.masters.get(&node).map_or(0, |process| process.level);
        let identity = PeerIdentity {
            node,
            address: address(node),
            version: format!("0.{level}"),
            level,
            store_id: self
                .masters
                .get(&node)
                .map_or(0, |process| process.store_id),
        };
        let others = self.masters.keys().copied().filter(|other| *other != node);
        for other in others.collect::<Vec<_>>() {
            if !self
                .network
                .reaches(Endpoint::Master(node), Endpoint::Master(other))
            {
                continue;
            }
            if self.is_rejected(node, other) {
                self.deliver(node, Event::Peer(PeerEvent::Removed { by: other }));
            } else {
                self.deliver(other, Event::Peer(PeerEvent::Hello(identity.clone())));
                let from = node;
                self.deliver(other, Event::Peer(PeerEvent::Health { from, health }));
            }
        }
        if !self.faults_ended {
            // A spurious refusal, as from a middlebox.
            self.refuse_connections(node, 20);
        }
        self.queue
            .after(SECOND / 2, SimEvent::Handshake { node, generation });
    }
}
