//! The PMI-1 and PMI-2 server: a key-value store that is replicated to all nodes at each barrier.
//! One thread serves each client.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

use super::wire::{self, Request, Version};
use super::{Event, FenceId, Node};

const MAX_VALUE_LEN: usize = 1024;
/// MPICH reads a whole PMI-1 response into a buffer of the size of one value.
const MAX_MAPPING_LEN: usize = MAX_VALUE_LEN - 64;

pub(super) struct Pmi {
    node: Arc<Node>,
    /// The `PMI_ID` of rank 0: random, and small enough that every id fits a C `int`.
    first_id: u32,
    store: Mutex<Store>,
    changed: Condvar,
}

#[derive(Default)]
struct Store {
    values: HashMap<String, String>,
    node_attributes: HashMap<String, String>,
    /// The keys and values put since the last fence, each terminated by NUL.
    unsent: String,
    waiting: usize,
    completed_fences: u64,
}

impl Pmi {
    pub(super) fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            first_id: Uuid::new_v4().as_fields().0 >> 2,
            store: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(super) fn client_id(&self, rank: u32) -> u32 {
        self.first_id + rank
    }

    /// The local rank whose id the request carries.
    fn identify(&self, request: &Request) -> Option<u32> {
        let mut fields = ["pmiid", "srcid"].into_iter();
        let id: u32 = fields.find_map(|field| request.get(field).parse().ok())?;
        let rank = id.checked_sub(self.first_id)?;
        self.node.ranks.contains(&rank).then_some(rank)
    }

    /// Serves one connection until it closes. `rank` is known for an inherited socket.
    /// `on_identified` is called once the client has a rank.
    pub(super) fn serve(
        &self,
        stream: impl Read + Write,
        mut rank: Option<u32>,
        on_identified: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut on_identified = Some(on_identified);
        let mut stream = BufReader::new(stream);
        let mut version = Version::One;
        loop {
            let limit = rank.map_or(super::wire::MAX_LINE_LEN, |_| u64::MAX);
            let request = version.read(&mut (&mut stream).take(limit))?;
            let command = request.get("cmd");
            rank = rank.or_else(|| self.identify(&request));
            if let Some(notify) = on_identified.take_if(|_| rank.is_some()) {
                notify()?;
            }
            // Only one `init` needs no id, so that a connection cannot try one id after another.
            let response = if version == Version::One
                && command == "init"
                && request.get("pmi_version") == "2"
            {
                version = Version::Two;
                Some("cmd=response_to_init pmi_version=2 pmi_subversion=0 rc=0\n".to_owned())
            } else {
                let rank = rank.ok_or(io::ErrorKind::PermissionDenied)?;
                match version {
                    Version::One => self.answer_v1(rank, &request),
                    Version::Two => self.answer_v2(rank, &request),
                }
            };
            if let Some(response) = response {
                stream.get_mut().write_all(response.as_bytes())?;
            }
        }
    }

    fn answer_v1(&self, rank: u32, request: &Request) -> Option<String> {
        let plan = &self.node.plan;
        let response = match request.get("cmd") {
            "initack" => format!(
                "initack\ncmd=set size={}\ncmd=set rank={rank}\ncmd=set debug=0",
                plan.size()
            ),
            "init" => {
                self.node.send(Event::Initialized { rank });
                "response_to_init pmi_version=1 pmi_subversion=1 rc=0".to_owned()
            }
            "get_maxes" => {
                format!("maxes kvsname_max=256 keylen_max=64 vallen_max={MAX_VALUE_LEN}")
            }
            "get_appnum" => "appnum appnum=0".to_owned(),
            "get_my_kvsname" => format!("my_kvsname kvsname={}", plan.namespace),
            "get_universe_size" => format!("universe_size size={}", plan.size()),
            "put" => {
                self.put(request);
                "put_result rc=0 msg=success".to_owned()
            }
            "get" => match self.get(request.get("key")) {
                Some(value) => format!("get_result rc=0 msg=success value={value}"),
                None => "get_result rc=-1 msg=key_not_found value=unknown".to_owned(),
            },
            "barrier_in" => {
                self.fence();
                "barrier_out".to_owned()
            }
            "finalize" => {
                self.node.send(Event::Finalized { rank });
                "finalize_ack".to_owned()
            }
            _ => {
                self.end_step(rank, request);
                return None;
            }
        };
        Some(format!("cmd={response}\n"))
    }

    fn answer_v2(&self, rank: u32, request: &Request) -> Option<String> {
        let (plan, key) = (&self.node.plan, request.get("key"));
        let mut fields = String::new();
        match request.get("cmd") {
            "fullinit" => {
                self.node.send(Event::Initialized { rank });
                fields = format!(
                    "pmi-version=2;pmi-subversion=0;rank={rank};size={};appnum=0;\
                     debugged=FALSE;pmiverbose=FALSE;",
                    plan.size()
                );
            }
            "job-getid" => fields = format!("jobid={};", plan.namespace),
            "kvs-put" => self.put(request),
            "kvs-fence" => self.fence(),
            "kvs-get" | "info-getjobattr" => fields = wire::found(self.get(key)),
            "info-putnodeattr" => {
                let (key, value) = (key.to_owned(), request.get("value").to_owned());
                self.store.lock().node_attributes.insert(key, value);
                self.changed.notify_all();
            }
            "info-getnodeattr" => {
                let waits = request.get("wait").eq_ignore_ascii_case("true");
                let mut store = self.store.lock();
                while waits && !store.node_attributes.contains_key(key) {
                    self.changed.wait(&mut store);
                }
                fields = wire::found(store.node_attributes.get(key).cloned());
            }
            "finalize" => self.node.send(Event::Finalized { rank }),
            _ => {
                self.end_step(rank, request);
                return None;
            }
        }
        Some(wire::response(request, &fields))
    }

    /// Handles `abort` and unsupported requests.
    fn end_step(&self, rank: u32, request: &Request) {
        // `mcmd` starts a request of several lines.
        let command = [request.get("cmd"), request.get("mcmd")].concat();
        if command == "abort" {
            let status = request.get("exitcode").parse().unwrap_or(1);
            self.node.send(Event::aborted_by(rank, status));
        } else {
            self.node.fail(&format!(
                "task {rank} made the unsupported PMI request '{command}'; start it with mpirun"
            ));
        }
    }

    fn put(&self, request: &Request) {
        let (key, value) = (request.get("key"), request.get("value"));
        let mut store = self.store.lock();
        store.unsent.extend([key, "\0", value, "\0"]);
        store.values.insert(key.to_owned(), value.to_owned());
    }

    fn get(&self, key: &str) -> Option<String> {
        match key {
            "PMI_process_mapping" => self.process_mapping(),
            "universeSize" => Some(self.node.plan.size().to_string()),
            _ => self.store.lock().values.get(key).cloned(),
        }
    }

    /// Without a mapping, MPICH compares host names.
    fn process_mapping(&self) -> Option<String> {
        let mut nodes = BTreeMap::new();
        for (node, (_, ranks)) in self.node.plan.nodes.iter().enumerate() {
            nodes.extend(ranks.iter().map(|rank| (rank, node)));
        }
        let mapping = wire::process_mapping(&Vec::from_iter(nodes.into_values()));
        (mapping.len() <= MAX_MAPPING_LEN).then_some(mapping)
    }

    /// Blocks until every rank of the step has arrived.
    fn fence(&self) {
        let mut store = self.store.lock();
        let before = store.completed_fences;
        store.waiting += 1;
        if store.waiting == self.node.ranks.len() {
            store.waiting = 0;
            let (id, data) = (FenceId::Pmi, std::mem::take(&mut store.unsent).into());
            self.node.send(Event::Fence { id, data });
        }
        while store.completed_fences == before {
            self.changed.wait(&mut store);
        }
    }

    pub(super) fn complete_fence(&self, data: &[u8]) {
        let text = String::from_utf8_lossy(data);
        let mut words = text.split_terminator('\0').map(str::to_owned);
        let mut store = self.store.lock();
        while let Some((key, value)) = words.next().zip(words.next()) {
            store.values.insert(key, value);
        }
        store.completed_fences += 1;
        self.changed.notify_all();
    }
}
