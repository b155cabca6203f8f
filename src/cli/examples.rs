//! The examples at the end of each command's help.
//!
//! An example belongs to the command that follows its first `mete`. A command group shows the first
//! example of each of its first few subcommands. A command that defines its own examples in
//! `after_help` keeps them.

use clap::Command;

/// Maximum number of examples for a command group.
const MAX_GROUP_EXAMPLES: usize = 4;

const EXAMPLES: &str = "\
mete dev
mete dev --accept-machines
mete dev --nodes 0 --fake 100 --role physics --role chemistry
mete demo --seconds 20
mete master init --secure --advertise m1:7443
mete master init --state-dir /var/lib/mete/master
mete master init --state-dir DIR --masters m1:7443,m2:7443,m3:7443 --node 1
mete master init --state-dir DIR --join m1:7443 --advertise m4:7443
mete master start --state-dir /var/lib/mete/master
mete master secure --new cluster.ca-key
mete master secure --from cluster.ca-key
mete join --token-file agent.token
mete join --start TOKEN -- --label rack=r1
mete login start
mete calendar list
mete calendar book paper --role ml --guarantee gpu=32 --start thursday --end sunday
mete calendar book night --role batch --guarantee cpu=400 --from web --repeat daily --start 20:00 --end 8:00
mete calendar maintain kernel --nodes all --start 2027-03-02T08:00 --duration 4h
mete calendar set paper --end monday
mete calendar rm paper
mete replay --history 30d --vs-policy new.toml --html report.html
mete replay sacct.txt --slurm-conf slurm.conf --policy policy.toml
mete token create agent --uses 20 --ttl 1h
mete token create framework --name web --role prod --run-as www-data
mete token list
mete token rm 3fa85f645717
mete access whoami
mete access grant user --group vision --role ml/vision
mete access grant operator --group ml-leads --role ml
mete access revoke user --everyone --role batch
mete access list
mete access members
mete access rm agent:n7
mete access rotate-ca
mete access export credentials
mete admin prepare-secure --dry-run
mete agent start --master 127.0.0.1:7443 --label rack=r1
mete agent check --master 127.0.0.1:7443
mete agent clear-gpu 3
mete agent show n7
mete service start --name web --count 3 --cpus 1 --memory 512MiB -- ./server
mete kube start --kubeconfig /etc/mete/kubeconfig
mete kube manifests kubelet --image mete:1 --token-file token --namespace web=web | kubectl apply -f -
mete kube manifests | kubectl apply -f -
mete kube manifests scheduler > scheduler.yaml
mete kube check --kubeconfig /etc/mete/kubeconfig
mete kube pause
mete batch submit --cpus 2 --time 1h -- ./simulate
mete batch list --all
mete batch logs -f train-41
mete batch exec train-41/0 -- nvidia-smi
mete batch exec train-41 -it -- bash
mete batch session start price --max 8 -- python3 price.py
mete batch session list
mete status
mete status --check
mete top
mete top --once -o wide
mete why train-41
mete why job train-41 --nodes
mete why node n7
mete events --since 10m
mete events -f -o jsonl
mete node list
mete node list --state unreachable --label rack=r1
mete node show n7
mete node gpus
mete node gpus --idle 30m
mete node check n7 > report.txt     # tests its GPUs with real jobs
mete node topo n7                   # a node of the cluster
mete node topo                      # this machine
mete node topo --sysroot n7.tar     # a machine saved by `node capture`
mete node fit --cpus 8 --pinned --align numa
mete node fit n7 --cpus 8 --pinned --whole-cores --device gpu=1 --pages 1GiB=4
mete node fit --sysroot n7.tar --granted cpus=0-15 --cpus 16 --pinned --check
mete node capture n7.tar
mete node deactivate n7 --reason 'failing fan'
mete node reactivate n7
mete node drain n7 --deadline 30m --wait
mete node drain n7 --cancel
mete node rm n7
mete framework list
mete framework show batch
mete framework set batch --suppress=ml
mete framework set batch --revive
mete framework rm web --dry-run
mete framework test --tasks 3 --ends -- python hello.py
mete framework test --tasks 4 --kind always --script node-lost -- ./web
mete offer list --framework batch
mete offer history --state declined,expired --limit 20
mete offer show o-3-17
mete offer rescind o-3-17
mete ticket list --all
mete ticket show t-17
mete ticket cancel t-17 --reason 'almost finished'
mete task list --node n7 --state running
mete task show web-1
mete task kill web-1 --grace 30s
mete task kill --label app=web
mete task logs web-1 -f --tail 100
mete task exec web-1 -- ps aux
mete task exec web-1 -it -- bash
mete task exec web-1 -i -- sh -c 'cat > /tmp/input' < input
mete task attach web-1
mete task port-forward web-1 8080              # the same port locally
mete task port-forward web-1 9000:8080 0:22    # local port 9000, and a free local port
mete task cp web-1:/var/log/app ./logs
mete task cp model.bin web-1:/tmp/
mete task cp web-1:/data - | tar t
mete quota tree --resource gpu
mete quota show ml/vision
mete quota set ml --guarantee cpu=50,gpu=8 --limit cpu=100
mete quota set ml/vision --weight 2 --grace 1m
mete quota set / --count matlab=20    # 20 floating licences
mete quota plan ml/vision --guarantee gpu=24
mete quota plan --move gpu=8 ml/lab ml/vision
mete quota plan -f roles.toml --check
mete quota apply --plan p-3-17
mete quota apply -f roles.toml
mete quota export > roles.toml
mete quota history ml --limit 10
mete quota rm ml/lab
mete policy show
mete policy show partition gpu
mete policy show user u1 --role ml
mete policy shares
mete policy shares --all --role ml
mete policy budgets
mete policy budgets --all
mete policy queue
mete policy queue --all -o wide
mete policy add role science/physics cap.gpu=8
mete policy add user u1 --role science/physics
mete policy remove user u1 --role science/physics
mete policy set partition gpu state=drain
mete policy set role science max_time=2d allow_qos+=debug
mete policy unset role science max_time cap.gpu
mete policy plan -f policy.toml
mete policy plan -f policy.toml --check
mete policy apply -f policy.toml
mete policy export > policy.toml
mete policy history --limit 5
mete policy import --slurm-conf /etc/slurm/slurm.conf > policy.toml
mete policy import --slurm-conf slurm.conf --accounts accounts.dump --qos qos.txt
mete usage report --since 7d --by user
mete usage report --since 2026-03-01 --until 2026-04-01 --role ml -o csv
mete usage retention 730d
mete quota simulate docs/operate/scenarios/licences.toml
mete admin raft status
mete admin raft transfer --to m2
mete admin clock sync --dry-run
mete admin history prune history.sqlite --before 365d --dry-run
mete admin history copy history.sqlite postgres://mete@db.example/mete
mete admin member list
mete admin member add m4:7443 --replaces m2
mete admin member promote m4
mete admin member rm m2
mete admin snapshot save mete.backup
mete admin snapshot inspect mete.backup
mete admin snapshot restore mete.backup --state-dir /var/lib/mete/restored
mete admin upgrade check --check
mete admin upgrade wait --timeout 10m --ignore n7
mete admin debug bundle bundle.jsonl
mete bench launches --agents 1000 --tasks 20000
mete bench compare /usr/bin/mete
mete replay jobs.csv --cluster cluster.toml
mete replay jobs.swf --processor gpu --nodes 48 --node-size cpu=64,gpu=8 --roles roles.toml
mete simulate --seeds 1000
mete simulate --seed 17 --trace
mete context list
mete context use prod
mete context set prod --master m1:7443,m2:7443,m3:7443 --protected
mete context show prod
mete context rm prod
mete config default agent > agent.toml
mete config show agent --origin
mete config validate /etc/mete/agent.toml
source <(mete completion bash)
mete man ~/.local/share/man/man1
mete help node drain
mete help NO_CAPACITY
mete version -o json";

/// An example's words after the command names matched so far, and its whole line.
type Example = (&'static str, &'static str);

fn all() -> Vec<Example> {
    let split = |line: &'static str| Some((line.split_once("mete ")?.1, line));
    EXAMPLES.lines().filter_map(split).collect()
}

/// Returns a function that adds the examples to a top-level command and its subcommands.
pub(super) fn add() -> impl FnMut(Command) -> Command {
    let examples = all();
    move |command| add_to(command, &examples)
}

/// The examples whose next word is `name`, with that word removed.
fn matching(examples: &[Example], name: &str) -> Vec<Example> {
    let mut found = Vec::new();
    for &(words, line) in examples {
        if let Some(rest) = words.strip_prefix(name)
            && (rest.is_empty() || rest.starts_with(' '))
        {
            found.push((rest.trim_start(), line));
        }
    }
    found
}

fn add_to(command: Command, examples: &[Example]) -> Command {
    let own = matching(examples, command.get_name());
    let shown: Vec<Example> = if command.has_subcommands() {
        command
            .get_subcommands()
            .filter_map(|child| matching(&own, child.get_name()).first().copied())
            .take(MAX_GROUP_EXAMPLES)
            .collect()
    } else {
        own.clone()
    };
    let command = command.mut_subcommands(|child| add_to(child, &own));
    let notes = command.get_after_help().map(ToString::to_string);
    let notes = notes.unwrap_or_default();
    if shown.is_empty() || notes.contains("Example") {
        return command;
    }
    let lines: Vec<&str> = shown.iter().map(|(_, line)| *line).collect();
    let plural = if lines.len() == 1 { "" } else { "s" };
    let text = format!("{notes}\n\nExample{plural}:\n  {}", lines.join("\n  "));
    command.after_help(text.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use crate::cli::support::guard::guard;

    #[test]
    fn every_command_has_an_example() {
        let root = Cli::documented();
        let mut commands: Vec<&Command> = root.get_subcommands().collect();
        while let Some(command) = commands.pop() {
            let help = command.get_after_help().map(ToString::to_string);
            let has_example = help.is_some_and(|help| help.contains("Example"));
            assert!(has_example, "{} has no example", command.get_name());
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn every_example_parses() {
        for (words, line) in all() {
            let words = shlex::split(words.trim_end_matches(')')).expect(line);
            let words = words
                .into_iter()
                .take_while(|word| !matches!(word.as_str(), "|" | "<" | ">"));
            let cli = Cli::read(std::iter::once("mete".to_owned()).chain(words)).expect(line);
            guard(&cli).expect(line);
        }
    }
}
