//! Runs a test's masters, usually three, as separate processes and queries each directly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use super::framework::runtime;
use super::relay::Relay;
use super::{Site, cpus, free_port, holds, until};

/// The ids of the initial masters.
pub(crate) const MASTERS: [u64; 3] = [1, 2, 3];

const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A site with several masters.
#[derive(Debug)]
pub(crate) struct Trio {
    pub(crate) site: Site,
    /// The proxy in front of the masters, if any.
    pub(crate) relay: Option<Relay>,
    /// Each master's listen address.
    pub(crate) listens: BTreeMap<u64, String>,
    /// Each master's advertised address.
    pub(crate) advertised: BTreeMap<u64, String>,
    /// The cluster's id.
    pub(crate) cluster: String,
    client_runtime: Runtime,
}

/// Calls one master directly, bypassing any relay.
pub(crate) fn rpc<T>(
    client_runtime: &Runtime,
    address: &str,
    call: impl AsyncFnOnce(Admin) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, tonic::Status> {
    client_runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let channel = endpoint.connect_timeout(REQUEST_TIMEOUT).connect_lazy();
        let answer =
            tokio::time::timeout(REQUEST_TIMEOUT, call(AdminServiceClient::new(channel))).await;
        let answer = answer.map_err(|_| tonic::Status::deadline_exceeded("no answer in time"))?;
        Ok(answer?.into_inner())
    })
}

impl Trio {
    /// Initializes and starts three masters, optionally behind a relay.
    pub(crate) fn start(with_relay: bool) -> Self {
        Self::start_all(Self::init(with_relay))
    }

    /// Like [`Self::start`], with these master ids.
    pub(crate) fn start_of(masters: &[u64]) -> Self {
        Self::start_all(Self::init_of(masters, false))
    }

    fn start_all(mut trio: Self) -> Self {
        for master in trio.masters() {
            trio.start_master(master);
        }
        trio.wait_for_leader();
        for role in ["batch", "service", "dev"] {
            trio.site.mete(&["quota", "set", role]).done();
        }
        trio
    }

    /// The ids of the initial masters.
    fn masters(&self) -> Vec<u64> {
        self.listens.keys().copied().collect()
    }

    /// Initializes the masters without starting them.
    pub(crate) fn init(with_relay: bool) -> Self {
        Self::init_of(&MASTERS, with_relay)
    }

    fn init_of(masters: &[u64], with_relay: bool) -> Self {
        let site = Site::new();
        let relay = with_relay.then(|| Relay::new(site.root()));
        let listens: BTreeMap<u64, String> = masters
            .iter()
            .map(|master| (*master, format!("127.0.0.1:{}", free_port())))
            .collect();
        let advertised: BTreeMap<u64, String> = listens
            .iter()
            .map(|(master, listens)| {
                let advertised = match &relay {
                    Some(relay) => relay.forward(&format!("m{master}"), free_port(), listens),
                    None => listens.clone(),
                };
                (*master, advertised)
            })
            .collect();
        Self::init_at(site, relay, listens, advertised, runtime())
    }

    /// Like [`Self::init`], at addresses that `client_runtime` can reach.
    pub(crate) fn init_at(
        mut site: Site,
        relay: Option<Relay>,
        listens: BTreeMap<u64, String>,
        advertised: BTreeMap<u64, String>,
        client_runtime: Runtime,
    ) -> Self {
        let all = advertised.values().cloned().collect::<Vec<_>>().join(",");
        let mut cluster = String::new();
        for master in listens.keys() {
            let (state, node) = (site.arg(&format!("m{master}")), master.to_string());
            let mut flags = vec!["master", "init", "--state-dir", &state, "--masters", &all];
            flags.extend(["--node", &node]);
            if !cluster.is_empty() {
                flags.extend(["--cluster", &cluster]);
            }
            let initialized = site.json_on(&format!("m{master}"), &flags);
            initialized.one()["cluster_id"]
                .as_str()
                .expect("an id")
                .clone_into(&mut cluster);
        }
        site.set_address(&all);
        Self {
            site,
            relay,
            listens,
            advertised,
            cluster,
            client_runtime,
        }
    }

    pub(crate) fn relay(&self) -> &Relay {
        self.relay.as_ref().expect("this site has a relay")
    }

    /// Starts a master for the first time.
    pub(crate) fn start_master(&mut self, master: u64) {
        let name = format!("m{master}");
        let state = self.site.arg(&name);
        let (listen, advertise) = (
            self.listens[&master].clone(),
            self.advertised[&master].clone(),
        );
        let flags = [
            "master",
            "start",
            "--state-dir",
            &state,
            "--listen",
            &listen,
        ];
        let mut rest = vec!["--advertise", &advertise];
        if !listen.starts_with("127.") {
            rest.push("--insecure");
        }
        self.site.spawn(&name, &[&flags[..], &rest].concat());
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self, master: u64) {
        self.site.kill(&format!("m{master}"));
    }

    /// Starts a killed master again.
    pub(crate) fn restart(&mut self, master: u64) {
        self.site.restart(&format!("m{master}"));
    }

    /// A master's Raft status.
    pub(crate) fn raft(&self, master: u64) -> Option<admin::GetRaftResponse> {
        let call = async |mut admin: AdminServiceClient<Channel>| {
            admin.get_raft(admin::GetRaftRequest {}).await
        };
        rpc(&self.client_runtime, self.listens.get(&master)?, call).ok()
    }

    /// The roles as a master lists them.
    pub(crate) fn roles(&self, master: u64, local: bool) -> Result<Vec<String>, tonic::Status> {
        let request = admin::ListRequest {
            kind: admin::Kind::Role.into(),
            local,
            ..admin::ListRequest::default()
        };
        let call = async |mut admin: AdminServiceClient<Channel>| admin.list(request).await;
        let listed = rpc(&self.client_runtime, &self.listens[&master], call)?;
        let rows = listed.objects.into_iter().filter_map(|row| row.object);
        Ok(rows
            .filter_map(|row| {
                let admin::object::Object::Role(role) = row else {
                    return None;
                };
                Some(role.path)
            })
            .collect())
    }

    /// Sets a role through this master.
    pub(crate) fn set_role(&self, master: u64, path: &str) -> Result<(), tonic::Status> {
        let request = admin::SetRoleRequest {
            path: path.to_owned(),
            ..admin::SetRoleRequest::default()
        };
        let call = async |mut admin: AdminServiceClient<Channel>| admin.set_role(request).await;
        rpc(&self.client_runtime, &self.listens[&master], call).map(|_| ())
    }

    /// Removes the member `id` through this master.
    pub(crate) fn remove(&self, master: u64, id: u64) -> Result<(), tonic::Status> {
        let request = admin::RemoveMasterRequest { id, dry_run: false };
        let call =
            async |mut admin: AdminServiceClient<Channel>| admin.remove_master(request).await;
        rpc(&self.client_runtime, &self.listens[&master], call).map(|_| ())
    }

    /// Transfers the leadership through this master.
    pub(crate) fn transfer(&self, master: u64, to: u64) -> Result<(), tonic::Status> {
        let request = admin::TransferLeadershipRequest {
            to,
            ..admin::TransferLeadershipRequest::default()
        };
        let call =
            async |mut admin: AdminServiceClient<Channel>| admin.transfer_leadership(request).await;
        rpc(&self.client_runtime, &self.listens[&master], call).map(|_| ())
    }

    /// Kills the leader and calls both followers concurrently, passing each one's id and the dead
    /// leader's. Retries while a follower still redirects to the dead leader, which it does until
    /// it sees the connection close.
    pub(crate) fn call_during_election<T: Send>(
        &mut self,
        call: impl Fn(&Self, u64, u64) -> Result<T, tonic::Status> + Sync,
    ) -> (u64, Vec<Result<T, tonic::Status>>) {
        let dead = self.wait_for_leader();
        self.kill(dead);
        let (trio, dead_address) = (&*self, &self.listens[&dead]);
        let retry = |follower: u64| {
            until("the dead one to be named no more", || {
                let answer = call(trio, follower, dead);
                let message = answer
                    .as_ref()
                    .err()
                    .map_or("", |refused| refused.message());
                if message.contains(dead_address.as_str()) {
                    return Err(message.to_owned());
                }
                Ok(answer)
            })
        };
        let answers = std::thread::scope(|scope| {
            let others = MASTERS.into_iter().filter(|master| *master != dead);
            let handles: Vec<_> = others
                .map(|follower| scope.spawn(move || retry(follower)))
                .collect();
            let answers = handles.into_iter().map(|handles| handles.join());
            answers.map(|answer| answer.expect("an answer")).collect()
        });
        (dead, answers)
    }

    /// The master that claims leadership in the highest term. A replacement has the number of the
    /// master whose address it took.
    pub(crate) fn leader(&self) -> Option<u64> {
        let statuses = self
            .masters()
            .into_iter()
            .filter_map(|master| Some((master, self.raft(master)?)));
        let leads =
            statuses.filter(|(_, raft)| raft.leader == raft.answered_by && raft.leader != 0);
        leads
            .max_by_key(|(_, raft)| raft.term)
            .map(|(master, _)| master)
    }

    /// Waits until one of them leads.
    pub(crate) fn wait_for_leader(&self) -> u64 {
        self.wait_for_leader_but(0)
    }

    /// Waits for a leader other than `old`.
    pub(crate) fn wait_for_leader_but(&self, old: u64) -> u64 {
        until(&format!("a leader other than m{old}"), || {
            let leader = self.leader();
            let leader = leader.filter(|leader| *leader != old);
            leader.ok_or_else(|| "nobody leads".to_owned())
        })
    }

    /// Waits until a master has applied what the leader has now.
    pub(crate) fn wait_until_caught_up(&self, master: u64) {
        let leader = self.wait_for_leader();
        let wanted = until("the leader's word", || {
            self.raft(leader).ok_or_else(|| "no answer".to_owned())
        });
        let wanted = wanted.applied_index;
        until(&format!("m{master} to have entry {wanted}"), || {
            let applied = self.raft(master).map(|raft| raft.applied_index);
            holds(applied >= Some(wanted), || format!("{applied:?}"))
        });
    }
}

/// Polls all masters, and stops at the first invariant violation.
#[derive(Debug)]
pub(crate) struct Checker {
    stopped: Arc<AtomicBool>,
    poller: JoinHandle<Result<Counts, String>>,
}

/// The number of checks of each kind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Responses from leaders.
    pub(crate) linearizable: u64,
    /// Responses from any master's local state.
    pub(crate) local: u64,
    /// Comparisons of the task list with the node list.
    pub(crate) ledgers: u64,
}

#[derive(Debug, Default)]
struct Revisions {
    /// The newest revision that any leader has answered with: later answers must not be older.
    linearizable: u64,
    /// Each master's latest local revision since its last start.
    local: BTreeMap<u64, u64>,
}

impl Checker {
    pub(crate) fn start(trio: &Trio) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let (listens, stop) = (trio.listens.clone(), Arc::clone(&stopped));
        let poller = std::thread::spawn(move || {
            let client_runtime = runtime();
            let (mut revisions, mut counts) = (Revisions::default(), Counts::default());
            while !stop.load(Ordering::SeqCst) {
                for (master, address) in &listens {
                    check_master(
                        &client_runtime,
                        *master,
                        address,
                        &mut revisions,
                        &mut counts,
                    )?;
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(counts)
        });
        Self { stopped, poller }
    }

    /// Stops polling, and asserts that every kind of check ran without a violation.
    pub(crate) fn end(self) -> Counts {
        self.stopped.store(true, Ordering::SeqCst);
        let counts = self.poller.join().expect("it does not panic");
        let counts = counts.unwrap_or_else(|error| panic!("seen from outside: {error}"));
        eprintln!("checked from outside: {counts:?}");
        assert!(counts.linearizable > 0 && counts.local > 0 && counts.ledgers > 0);
        counts
    }
}

type Admin = AdminServiceClient<Channel>;

fn check_master(
    client_runtime: &Runtime,
    master: u64,
    address: &str,
    revisions: &mut Revisions,
    counts: &mut Counts,
) -> Result<(), String> {
    let status = |local| {
        let request = admin::GetStatusRequest { local };
        rpc(client_runtime, address, async move |mut admin: Admin| {
            admin.get_status(request).await
        })
    };
    match status(true) {
        Ok(status) => {
            counts.local += 1;
            let last = revisions.local.entry(master).or_default();
            if status.revision < *last {
                let now = status.revision;
                return Err(format!("m{master} went back from revision {last} to {now}"));
            }
            *last = status.revision;
        }
        // It may have restarted, and then resumes from its durable commit index.
        Err(_gone) => drop(revisions.local.remove(&master)),
    }
    if let Ok(status) = status(false) {
        counts.linearizable += 1;
        if status.revision < revisions.linearizable {
            return Err(format!(
                "m{master} answered with revision {} after {} had been answered",
                status.revision, revisions.linearizable
            ));
        }
        revisions.linearizable = status.revision;
        check_ledger(client_runtime, address, counts)?;
    }
    Ok(())
}

/// Checks that live tasks share no core and do not exceed their nodes' CPU.
fn check_ledger(
    client_runtime: &Runtime,
    address: &str,
    counts: &mut Counts,
) -> Result<(), String> {
    let list = |kind: admin::Kind, states: &[&str]| {
        let states = states.iter().map(|state| (*state).to_owned()).collect();
        let request = admin::ListRequest {
            kind: kind.into(),
            filter: Some(admin::Filter {
                states,
                ..admin::Filter::default()
            }),
            ..admin::ListRequest::default()
        };
        rpc(client_runtime, address, async move |mut admin: Admin| {
            admin.list(request).await
        })
    };
    // One page is read at one revision; more than one page would mix several.
    let (Ok(nodes), Ok(tasks)) = (
        list(admin::Kind::Node, &[]),
        list(
            admin::Kind::Task,
            &["staging", "starting", "running", "finishing"],
        ),
    ) else {
        return Ok(());
    };
    if !tasks.next_page_token.is_empty() {
        return Ok(());
    }
    counts.ledgers += 1;
    let mut capacity: BTreeMap<String, u64> = BTreeMap::new();
    for row in nodes.objects {
        if let Some(admin::object::Object::Node(node)) = row.object {
            let total = node.total.map_or(0, |total| total.cpu_milli);
            capacity.insert(node.agent_id, total);
        }
    }
    let mut held: BTreeMap<String, u64> = BTreeMap::new();
    let mut cores: BTreeMap<(String, u32), String> = BTreeMap::new();
    for row in tasks.objects {
        let Some(admin::object::Object::Task(task)) = row.object else {
            continue;
        };
        let Some(resources) = task.resources else {
            continue;
        };
        let name = format!("{:?}", task.run);
        *held.entry(task.agent_id.clone()).or_default() += resources.cpu_milli;
        for core in cpus(&resources.cores) {
            let key = (task.agent_id.clone(), core);
            if let Some(other) = cores.insert(key.clone(), name.clone()) {
                return Err(format!("{key:?} is held by {other} and by {name}"));
            }
        }
    }
    for (agent, held) in held {
        let capacity = capacity.get(&agent).copied().unwrap_or(0);
        if held > capacity {
            return Err(format!(
                "tasks hold {held} milli-CPU of {capacity} of {agent}"
            ));
        }
    }
    Ok(())
}
