//! A cached list of the cluster's nodes. Unlike the SDK's view of free resources, it includes nodes
//! that are down or draining, for which a job may wait.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_client::Dialer;
use mete_client::admin::Cluster;
use mete_client::calendar::Calendar;
use mete_client::security::Credentials;
use mete_common::hostlist::sort_key;
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{self as admin, Filter, Kind};
use mete_proto::convert::{At, read_device, read_resources, read_sharing, whole};
use mete_sdk::model::calendar::Entry;
use mete_sdk::model::constraints::{Constraints, NODE};
use mete_sdk::model::quota::sharing::Sharing;
use mete_sdk::model::{Device, Resources, Shape};
use mete_sdk::{Code, Connection, FreeAgent, Session, Slot};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::refused::Refused;

const TIMEOUT: Duration = Duration::from_secs(5);

/// How long a list serves to accept jobs. A refusal always uses a new one.
const MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub name: String,
    pub agent: String,
    /// Its node API.
    pub address: String,
    pub labels: BTreeMap<String, String>,
    pub devices: Vec<Device>,
    pub total: Resources,
    /// Includes what is offered, so that a job's own offers do not change its layout.
    pub free: Resources,
    pub is_ready: bool,
    /// The root's settings, for the topology and the room that is kept for GPUs.
    pub settings: Arc<Sharing>,
}

impl Node {
    /// The part of its total that suits a shape, with the unhealthy devices that would.
    pub(crate) fn repaired(&self, shape: &Shape, constraints: &Constraints) -> Cow<'_, Resources> {
        let mut total = constraints.suitable(shape, &self.total, &self.devices);
        let devices = &mut total.to_mut().devices;
        devices.extend(constraints.recoverable(shape, &self.devices));
        devices.sort();
        total
    }

    fn read(mut row: admin::Node, settings: &Arc<Sharing>) -> Option<Self> {
        let at = At::root("node");
        let resources = |it| whole(|faults| read_resources(it, at, faults)).ok();
        let device = |it| whole(|faults| read_device(it, at, faults)).ok();
        let total = resources(row.total)?;
        let mut free = total.clone();
        free.saturating_subtract(&resources(row.granted)?);
        row.labels.insert(NODE.to_owned(), row.name.clone());
        Some(Self {
            name: row.name,
            agent: row.agent_id,
            address: row.node_address,
            labels: row.labels,
            devices: row.devices.into_iter().filter_map(device).collect(),
            total,
            free,
            is_ready: row.state == "ready" && row.connected != Some(false),
            settings: Arc::clone(settings),
        })
    }
}

impl From<&FreeAgent> for Node {
    fn from(agent: &FreeAgent) -> Self {
        let mut labels = agent.labels.clone();
        labels.insert(NODE.to_owned(), agent.node.clone());
        Self {
            name: agent.node.clone(),
            labels,
            devices: agent.devices.clone(),
            total: agent.total.clone(),
            free: agent.free.clone(),
            is_ready: true,
            ..Self::default()
        }
    }
}

fn settings_of(root: admin::Object) -> Option<Sharing> {
    let Object::Role(root) = root.object? else {
        return None;
    };
    let settings = root.root?.sharing;
    whole(|faults| read_sharing(settings.as_deref(), At::root("root"), faults)).ok()
}

/// Nodes sorted by name.
pub(crate) type Nodes = Arc<[Node]>;

#[derive(Debug)]
pub(crate) struct Inventory {
    session: Session,
    dialer: Dialer,
    cluster: Mutex<Option<Cluster>>,
    last: Mutex<Option<(Instant, Nodes)>>,
    calendar: Mutex<Arc<[Entry]>>,
}

impl Inventory {
    pub(crate) fn new(session: Session, credentials: Option<Credentials>) -> Self {
        Self {
            session,
            dialer: Dialer::new(credentials),
            cluster: Mutex::default(),
            last: Mutex::default(),
            calendar: Mutex::default(),
        }
    }

    /// A client of the master that the session last used, which may not be a configured one.
    pub(crate) fn client(&self) -> Option<Cluster> {
        let mut cluster = self.cluster.lock();
        if let Connection::Connected { address } = &*self.session.connection().borrow()
            && cluster
                .as_ref()
                .is_none_or(|it| !it.masters().contains(address))
        {
            *cluster = Some(Cluster::with_dialer(
                vec![address.clone()],
                TIMEOUT,
                self.dialer.clone(),
            ));
        }
        cluster.clone()
    }

    pub(crate) fn recent(&self) -> Option<Nodes> {
        let (at, nodes) = self.last.lock().clone()?;
        (at.elapsed() < MAX_AGE).then_some(nodes)
    }

    pub(crate) async fn refresh(&self) -> Result<Nodes, Refused> {
        let failed = |why: &str| Refused::new(Code::NoLeader, format!("cannot list nodes: {why}"));
        let cluster = self
            .client()
            .ok_or_else(|| failed("not connected to a master"))?;
        let listed = Box::pin(cluster.list(Kind::Node, Filter::default())).await;
        let (_, rows) = listed.map_err(|error| failed(&error.to_string()))?;
        let root = Box::pin(cluster.get(Kind::Role, "/")).await;
        let (_, root) = root.map_err(|error| failed(&error.to_string()))?;
        let settings = Arc::new(settings_of(root).unwrap_or_default());
        let nodes = rows.into_iter().filter_map(|row| {
            let Object::Node(row) = row.object? else {
                return None;
            };
            Some(row)
                .filter(|it| it.state != "gone")
                .and_then(|it| Node::read(it, &settings))
        });
        let mut nodes: Vec<Node> = nodes.collect();
        nodes.sort_by(|a, b| {
            (sort_key(&a.name), !a.is_ready).cmp(&(sort_key(&b.name), !b.is_ready))
        });
        nodes.dedup_by(|a, b| a.name == b.name);
        let nodes = Nodes::from(nodes);
        *self.last.lock() = Some((Instant::now(), Arc::clone(&nodes)));
        Ok(nodes)
    }

    /// The calendar as it was last read.
    pub(crate) fn calendar(&self) -> Arc<[Entry]> {
        Arc::clone(&self.calendar.lock())
    }

    pub(crate) async fn refresh_calendar(&self) -> Result<Arc<[Entry]>, Refused> {
        let failed =
            |why: &str| Refused::new(Code::NoLeader, format!("cannot read the calendar: {why}"));
        let cluster = self
            .client()
            .ok_or_else(|| failed("not connected to a master"))?;
        let calendar = Box::pin(Calendar::fetch(&cluster)).await;
        let entries = calendar
            .map_err(|error| failed(&error.to_string()))?
            .entries
            .into();
        self.calendar.lock().clone_from(&entries);
        Ok(entries)
    }

    /// The numbers that a slot's GPUs have on their node, or else their ids.
    pub(crate) fn gpu_numbers(&self, slot: &Slot) -> Vec<String> {
        let gpus = slot.resources.devices.iter().filter(|it| it.class.is_gpu());
        let numbers = gpus.map(|gpu| {
            let last = self.last.lock();
            let node = last
                .iter()
                .flat_map(|it| it.1.iter())
                .find(|it| it.name == slot.node);
            let device = node.and_then(|node| node.devices.iter().find(|it| it.id == gpu.id));
            let index = device.and_then(|it| it.attributes.get("index").cloned());
            index.unwrap_or_else(|| gpu.id.to_string())
        });
        let mut numbers: Vec<String> = numbers.collect();
        numbers.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        numbers
    }
}
