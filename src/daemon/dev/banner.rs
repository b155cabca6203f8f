//! What `mete dev` prints when it is ready, and the context that it saves.

use std::time::Duration;

use mete_cli::client::context::{ClientConfig, Context, config_path};
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_client::security::Credentials;
use mete_client::security::join::create_token;
use mete_client::security::wire::{MemberKind, Profile};
use mete_model::MilliCpu;
use mete_proto::admin::v1::Kind;
use mete_proto::admin::v1::object::Object as Row;

use super::super::machine;
use super::{CALL_TIMEOUT, DEFAULT_FAKE_TASK, DevCluster, MIN_POLL_INTERVAL, Settings};

const TOKEN_LIFETIME: Duration = Duration::from_hours(24);
const TOKEN_USES: u32 = 200;

/// Waits until this host's users find their credentials for the address. The master lists it shortly
/// after its first election, and until then its socket looks like another cluster's.
async fn wait_until_listed(address: &str) {
    let listed = async {
        while Credentials::on_host(&[address.to_owned()], None).is_none() {
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
        }
    };
    let _late = tokio::time::timeout(CALL_TIMEOUT, listed).await;
}

/// The command that adds a machine. Its users can submit there too, so it is also a login host.
async fn join_line(cluster: &DevCluster) -> Outcome<String> {
    let profile = Profile {
        kind: MemberKind::Agent.into(),
        login: true,
        ..Profile::default()
    };
    let client = cluster.client(CALL_TIMEOUT);
    let token = create_token(&client, profile, TOKEN_LIFETIME, TOKEN_USES, false).await?;
    Ok(format!("mete join --start '{token}'"))
}

pub(super) async fn banner(settings: &Settings, cluster: &DevCluster, link: &str) -> Outcome {
    let is_secure = Credentials::of_process().is_some();
    let state = match &settings.state_directory {
        Some(directory) => format!("in {}", directory.display()),
        None => "temporary, lost on exit (keep it with --state-dir DIR)".to_owned(),
    };
    note(&format!(
        "mete {} dev cluster ready in {:.1}s",
        env!("CARGO_PKG_VERSION"),
        cluster.ready_in.as_secs_f64()
    ));
    note(&format!("  masters    1 ({})", cluster.address));
    note(&format!(
        "  agents     {} real (process runtime), {} simulated",
        settings.nodes, settings.fake
    ));
    if settings.fake > 0 {
        note(&format!(
            "             simulated agents run no commands: their tasks end after {} with exit \
             code {},\n             except `sleep N`, which takes N seconds",
            DEFAULT_FAKE_TASK.run, DEFAULT_FAKE_TASK.exit_code
        ));
    }
    note(&format!(
        "  frameworks {}",
        if settings.batch { "batch" } else { "none" }
    ));
    note(&format!("  state      {state}"));
    note(&format!(
        "  caveats    {}",
        machine::differences(is_secure, cluster.is_exposed)
    ));
    if is_secure {
        wait_until_listed(&cluster.address).await;
    }
    let (context, cluster_flag) = save_context(&cluster.address)?;
    note(&format!("  context    {context}"));
    note(&format!("  web page   {link}"));
    match tip(settings, cluster, &cluster_flag).await? {
        Some(_) if is_secure && rustix::process::geteuid().is_root() => {
            note("try, as a user other than root: mete run echo hello")
        }
        Some(tip) => note(&format!("try: {tip}")),
        None => note("no real agent is running; add one with: mete agent start"),
    }
    if is_secure && cluster.is_exposed {
        note(&format!(
            "to add a machine within 24 hours, run this on it; keep it secret:\n  {}",
            join_line(cluster).await?
        ));
    } else if is_secure {
        note("for more machines, start with: mete dev --accept-machines --listen 0.0.0.0:7443");
    } else if !cluster.is_exposed {
        note("for more machines, start with: mete dev --accept-machines");
    }
    Ok(())
}

/// Suggests a first command that fits a node: it requests one CPU, or all of a smaller node.
async fn tip(
    settings: &Settings,
    cluster: &DevCluster,
    cluster_flag: &str,
) -> Outcome<Option<String>> {
    if settings.nodes == 0 || !settings.batch {
        return Ok(None);
    }
    // All real agents of one cluster have equal parts of the machine.
    let (_, object) = cluster
        .client(CALL_TIMEOUT)
        .get(Kind::Node, &cluster.first_node)
        .await?;
    let total = match object.object {
        Some(Row::Node(node)) => node.total.unwrap_or_default(),
        _ => return Ok(None),
    };
    let cpus = MilliCpu(total.cpu_milli.min(1000));
    Ok(Some(format!(
        "mete run{cluster_flag} --cpus {cpus} -- echo hello"
    )))
}

/// The address of another running dev cluster that the context `dev` points to, if any.
fn other_dev(config: &ClientConfig, address: &str) -> Option<String> {
    let known = config.contexts.get("dev")?.masters.first()?;
    let socket = known.parse().ok().filter(|_| known != address)?;
    let answers = std::net::TcpStream::connect_timeout(&socket, Duration::from_millis(200));
    answers.is_ok().then(|| known.clone())
}

/// Writes the context `dev`, and makes it current only if no other context exists. Returns a
/// description for the banner and the flag that commands need to reach this cluster.
fn save_context(address: &str) -> Outcome<(String, String)> {
    let by_address = format!(" --master {address}");
    let path = config_path();
    let mut config = ClientConfig::load(&path)?;
    if let Some(other) = other_dev(&config, address) {
        let text = format!("'dev' points to the cluster at {other}, so pass{by_address}");
        return Ok((text, by_address));
    }
    let context = config
        .contexts
        .entry("dev".to_owned())
        .or_insert_with(|| Context::new(Vec::new()));
    (context.masters, context.protected) = (vec![address.to_owned()], false);
    // A user of a login host has a cluster without having a context.
    let has_other = Credentials::on_host(&[], None)
        .is_some_and(|it| !it.masters().iter().any(|it| it == address));
    let text = match (&config.current, config.contexts.len() == 1 && !has_other) {
        (Some(current), _) if current != "dev" => {
            format!("'dev' written; the current context is '{current}', so pass --context dev")
        }
        (Some(_), _) => "'dev' is current".to_owned(),
        (None, true) => {
            config.current = Some("dev".to_owned());
            "'dev' added and made current, because no other context exists".to_owned()
        }
        (None, false) => "'dev' written; pass --context dev".to_owned(),
    };
    let is_current = config.current.as_deref() == Some("dev");
    let flag = if is_current { "" } else { " --context dev" };
    Ok(match config.save(&path) {
        Ok(()) => (text, flag.to_owned()),
        // A read-only home directory must not stop the cluster.
        Err(error) => {
            let text = format!("not written ({}); pass{by_address}", error.message);
            (text, by_address)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_cluster_keeps_its_context() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let other = listener.local_addr().expect("its address").to_string();
        let mut config = ClientConfig::default();
        assert_eq!(other_dev(&config, "127.0.0.1:1"), None);
        let masters = vec![other.clone()];
        let context = Context::new(masters);
        config.contexts.insert("dev".to_owned(), context);

        assert_eq!(other_dev(&config, &other), None, "it is this one");
        assert_eq!(other_dev(&config, "127.0.0.1:1"), Some(other));
        drop(listener);
        assert_eq!(other_dev(&config, "127.0.0.1:1"), None, "it is gone");
    }
}
