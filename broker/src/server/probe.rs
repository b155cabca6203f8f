//! Sends the probes that measure a master's lag.

use std::any::Any;

use tokio::sync::oneshot;

use crate::event::{Event, Monotonic, Query};
use crate::handle::Handle;
use crate::load::LagMeter;
use crate::master::Master;

#[derive(Debug)]
enum Probe {
    Idle,
    Queued(oneshot::Receiver<()>),
    /// It waits until this log index has applied.
    Committing(u64),
}

/// Lives on the thread of the event loop.
#[derive(Debug)]
pub(super) struct Prober {
    handle: Handle,
    /// The runtime that serves clients.
    network: tokio::runtime::Handle,
    meter: LagMeter,
    probe: Probe,
}

impl Prober {
    pub(super) fn new(master: &Master, handle: Handle, network: tokio::runtime::Handle) -> Self {
        handle.watchdog().watch_this_thread();
        let meter = LagMeter::new(master.timing().silence, Monotonic(0));
        Self {
            handle,
            network,
            meter,
            probe: Probe::Idle,
        }
    }

    /// Gives the master its load for the next iteration.
    pub(super) fn update(&mut self, master: &mut Master, now: Monotonic) {
        let replica = master.replica();
        if let Probe::Queued(arrived) = &mut self.probe
            && arrived.try_recv().is_ok()
        {
            self.probe = Probe::Committing(replica.last_index());
        }
        let has_returned = matches!(self.probe, Probe::Committing(index) if index <= replica.applied_index() || master.leader().is_none());
        let load = self.meter.update(now, has_returned);
        if has_returned {
            self.probe = Probe::Idle;
        } else if matches!(self.probe, Probe::Idle) && now >= self.meter.due {
            self.probe = Probe::Queued(self.send());
        }
        self.handle.watchdog().feed(load, replica.status().leader);
        master.set_load(load);
    }

    fn send(&self) -> oneshot::Receiver<()> {
        let (handle, (sender, arrived)) = (self.handle.clone(), oneshot::channel());
        let query = Query(Box::new(move |_: &dyn Any| {
            sender.send(()).unwrap_or_default()
        }));
        self.network.spawn(async move {
            // Agents that wait to register are also delayed by this master.
            drop(handle.registration_permit().await);
            handle.send_with_backpressure(Event::Query(query)).await
        });
        arrived
    }
}
