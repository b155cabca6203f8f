//! Imports small configurations, and asks the resulting policy about jobs.

use std::path::Path;

use mete_model::policy::{JobRules, Key, Policy, Rules, Submission};
use mete_model::{RolePath, Span};

use super::{Error, Imported, Inputs, Outcome, import};

const ENFORCED: &str =
    "AccountingStorageEnforce=limits,qos\nPartitionName=p Nodes=ALL Default=YES\n";

/// Imports files, among which `slurm.conf`, `dump`, `qos` and `ids` are the inputs.
fn try_files(files: &[(&str, &[u8])]) -> Result<Imported, Error> {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, bytes) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        std::fs::write(path, bytes).expect("a file");
    }
    let [conf, dump, qos] = ["slurm.conf", "dump", "qos"].map(|it| directory.path().join(it));
    import(Inputs {
        slurm_conf: &conf,
        topology: None,
        accounts: Some(dump.as_path()).filter(|it| it.exists()),
        qos: Some(qos.as_path()).filter(|it| it.exists()),
        job_ids: Some(directory.path().join("ids"))
            .filter(|it| it.exists())
            .as_slice(),
    })
}

fn try_site(conf: &str, dump: &str, qos: &str) -> Result<Imported, Error> {
    let files = [("slurm.conf", conf), ("dump", dump), ("qos", qos)].into_iter();
    let files = files.filter(|it| !it.1.is_empty());
    try_files(&files.map(|it| (it.0, it.1.as_bytes())).collect::<Vec<_>>())
}

fn site(conf: &str, dump: &str, qos: &str) -> Imported {
    try_site(conf, dump, qos).expect("an import")
}

fn faults(result: Result<Imported, Error>) -> String {
    match result.expect_err("a refusal") {
        Error::Invalid(faults) => faults.join("\n"),
        Error::Unreadable(fault) => fault,
    }
}

impl Imported {
    /// A table's lines without comments, joined by semicolons; empty if it is missing.
    fn table(&self, header: &str) -> String {
        let lines = self.toml.lines().filter(|it| !it.starts_with('#'));
        let lines = lines.skip_while(|it| *it != format!("[{header}]")).skip(1);
        let lines: Vec<&str> = lines.take_while(|it| !it.is_empty()).collect();
        lines.join("; ").replace('"', "'")
    }

    #[track_caller]
    fn assert_has(&self, header: &str, rule: &str) {
        assert!(self.table(header).contains(rule), "{}", self.toml);
    }

    /// Checks the worst outcome of a key, and a part of its reason.
    #[track_caller]
    fn assert_outcome(&self, key: &str, outcome: Outcome, reason: &str) {
        let all = self.findings.iter().filter(|it| it.key == key);
        let worst = all.max_by_key(|it| it.outcome).expect("the key");
        assert!(
            worst.outcome == outcome && worst.reason.contains(reason),
            "{worst:?}"
        );
    }

    fn policy(&self) -> Policy {
        mete_client::policy::parse(&self.toml)
            .expect("a policy")
            .policy
    }

    /// Asks about a user's job in a role, with the default partition.
    fn job<T>(&self, user: &str, role: &str, qos: &str, ask: impl Fn(&JobRules<'_>) -> T) -> T {
        let (policy, role) = (self.policy(), RolePath::new(role).expect("a role"));
        ask(&policy.rules_with_defaults(Submission {
            user,
            role: &role,
            partition: "",
            qos,
        }))
    }

    fn admits(&self, user: &str, role: &str, qos: &str) -> bool {
        self.job(user, role, qos, |it| it.check_access(&[]).is_ok())
    }

    fn max_minutes(&self, user: &str, role: &str, qos: &str) -> Option<u64> {
        self.job(user, role, qos, |it| {
            Some(it.max_time()?.0 / Span::minutes(1).0)
        })
    }
}

mod syntax {
    use super::*;

    #[test]
    fn untidy_equals_tidy() {
        let tidy = "DefMemPerCPU=2048\nPartitionName=a Nodes=n[1-2] MaxTime=60 AllowGroups=x#y";
        let tidy = site(&tidy.replace('#', "\\#"), "", "");
        let untidy = b"\xef\xbb\xbf# caf\xe9\r\n defmempercpu = 2G # c\r\n\
            PARTITIONNAME=\"a\" \\ # why\r\n\tnodes=n1,\\\r\n\
            n2 maxtime=1:00:00 allowgroups=\"x\\#y\"";
        let untidy = try_files(&[("slurm.conf", untidy)]).expect("an import");
        assert_eq!(untidy.policy(), tidy.policy());
        tidy.assert_has("partitions.a", "allow_groups = ['x#y']; max_time = '1h'");
        let lines: Vec<usize> = untidy.findings.iter().map(|it| it.line).collect();
        assert_eq!(lines, [2, 3, 4, 5, 5]);
    }

    #[test]
    fn defaults_accumulate() {
        let conf = "PartitionName=DEFAULT MaxTime=10 MaxNodes=2\nPartitionName=a Nodes=ALL\n\
            PartitionName=default MaxTime=20\nPartitionName=b Nodes=ALL MaxNodes=UNLIMITED\n\
            PartitionName=DEFAULT MinNodes=9";
        let it = site(conf, "", "");
        assert_eq!(
            it.table("partitions.a"),
            "max_time = '10m'; max_job = { nodes = 2 }"
        );
        assert_eq!(it.table("partitions.b"), "max_time = '20m'");
        it.assert_outcome("MinNodes", Outcome::NoEffect, "no line follows");
    }

    #[test]
    fn repeats_are_listed() {
        let conf =
            "MaxArraySize=5\nMaxArraySize=11\nPartitionName=a Nodes=x\nPartitionName=a Nodes=y";
        let it = site(conf, "", "");
        it.assert_has("cluster", "max_array_index = 10");
        assert_eq!(it.table("partitions.a"), "nodes = 'x'");
        it.assert_outcome("MaxArraySize", Outcome::NoEffect, "slurm.conf:2");
        it.assert_outcome("Nodes", Outcome::NoEffect, "earlier line");
    }

    #[test]
    fn follows_includes() {
        let conf = b"ClusterName=Tux\ninclude %c.conf\nInclude parts/[a-b]*.conf\n\
            INCLUDE /gone/etc/d.conf";
        let it = try_files(&[
            ("slurm.conf", conf),
            ("tux.conf", b"PartitionName=DEFAULT MaxTime=5"),
            ("parts/a.conf", b"PartitionName=a"),
            ("parts/b1.conf", b"Include c.conf"),
            ("parts/c.conf", b"PartitionName=c"),
            ("d.conf", b"PartitionName=d Nodes= Default=YES"),
        ]);
        let it = it.expect("an import");
        for name in ["partitions.a", "partitions.c", "partitions.d"] {
            assert_eq!(it.table(name), "nodes = []; max_time = '5m'");
        }
        it.assert_has("cluster", "default_partition = 'd'");
    }

    #[test]
    fn faults_name_their_line() {
        for (conf, fault) in [
            ("Include slurm.conf", "slurm.conf includes itself"),
            (
                "\nInclude gone.conf",
                ":2: Include=gone.conf: there is no such file",
            ),
            ("Include %c.conf", "needs a ClusterName"),
            (
                "PartitionName=a \\\n MaxTime=1h",
                ":2: MaxTime=1h: expected minutes",
            ),
            ("PartitionName=a Nodes=n[1-", "expected a host list"),
            ("PartitionName=a \\\nPartitionName=b", "must begin a line"),
            ("NodeName=n Reason=no power", "not 'power'"),
            ("NodeName=n Reason=\"no", "not closed"),
            ("# nothing", "no settings"),
            ("NodeName= CPUs=2", "expected a name"),
            (
                "PartitionName=a Nodes=\"n MaxTime=5\"",
                "expected a host list",
            ),
            ("MaxArraySize=2.000", "expected a whole number"),
        ] {
            let found = faults(try_site(conf, "", ""));
            assert!(found.contains(fault), "{found}");
        }
        let latin = try_files(&[("slurm.conf", b"PartitionName=caf\xe9")]);
        assert!(faults(latin).contains("not UTF-8"));
        let (slurm_conf, topology, accounts, qos) = (Path::new("/"), None, None, None);
        let directory = import(Inputs {
            slurm_conf,
            topology,
            accounts,
            qos,
            job_ids: &[],
        });
        assert!(matches!(directory, Err(Error::Unreadable(_))));
    }

    #[test]
    fn dumps_of_all_versions() {
        let new = "QOS - 'normal':MaxJobsPerUser=3\nCluster - 'c':QOS='normal'\nParent - 'root'\n\
            Account - 'a':Description='it's #1: a':GrpTRES=cpu=8,gres/gpu:a100=2,mem=1.50G:\
            MaxTRESPerJob=node=2:MaxWallDurationPerJob=90";
        let old = "# old\ncluster - c\nParent - root\nAccount - A:GrpCPUs=8:GrpMemory=1536:\
            Description=\"it's #1: a\":GrpTRES=gres/gpu:a100=2:MaxNodesPerJob=2:MaxWall=1:30:00 # note";
        let (new, old) = (
            site(ENFORCED, new, ""),
            site(ENFORCED, old, "Name|MaxJobs\nnormal|3"),
        );
        assert_eq!(new.policy(), old.policy());
        new.assert_has(
            "roles.a",
            "cap = { cpu = 8, mem = '1536MiB', 'gpu/a100' = 2 }",
        );
        new.assert_has("roles.a", "max_time = '1h30m'; max_job = { nodes = 2 }");
    }

    #[test]
    fn list_completes_dump() {
        let dump = "QOS - 'normal':MaxJobsPU=3:Priority=1\nCluster - 'c'";
        let it = site(ENFORCED, dump, "Name|MaxJobsPU|GrpJobs\nnormal|4|9");
        assert_eq!(
            it.table("qos.normal"),
            "cap = { jobs = 9 }; cap_per_user = { jobs = 4 }"
        );
    }

    #[test]
    fn qos_lists() {
        let plain = site(ENFORCED, "", "Name|MaxWall|MaxSubmitPU\nq|01:00:00|5\n");
        let trailing = "MaxSubmitJobsPerUser|name|MaxWall|\r\n5|q|60|\r\n\r\n";
        let summed = "Name,MaxWall,MaxSubmitPU\nq,01:00:00,5\nTotal,,5\n";
        for list in [trailing, summed] {
            assert_eq!(plain.policy(), site(ENFORCED, "", list).policy());
        }
        assert_eq!(
            plain.table("qos.q"),
            "max_time = '1h'; cap_per_user = { queued = 5 }"
        );
        for (list, fault) in [
            (
                "  Name  MaxTRES\n------ --------\nnormal cpu=1,g+",
                "fixed-width",
            ),
            ("normal|0", "expected a header"),
            ("Name|Priority", "has no QOS"),
            ("Name|Priority\nnormal", "qos:2: the line has 1 fields"),
        ] {
            assert!(
                faults(try_site(ENFORCED, "", list)).contains(fault),
                "{list}"
            );
        }
    }
}

mod report {
    use super::*;

    #[test]
    fn every_key_has_an_outcome() {
        let conf = "SlurmdPort=1 Bogus=secret JobSubmitPlugins=lua MCSPlugin=mcs/none\n\
            NodeName=n CPUs=2 Weight=9\nPartitionName=p Nodes=n MaxCPUsPerNode=1 Hidden=NO";
        let it = site(conf, "", "");
        assert_eq!(it.findings.len(), conf.matches('=').count());
        it.assert_outcome("Nodes", Outcome::Carried, "");
        it.assert_outcome("MCSPlugin", Outcome::Irrelevant, "");
        it.assert_outcome("MaxCPUsPerNode", Outcome::Approximated, "each job");
        it.assert_outcome("JobSubmitPlugins", Outcome::NotCarried, "submit hook");
        for text in [&it.report, &it.toml] {
            assert!(text.contains("slurm.conf:1: Bogus: unknown key"), "{text}");
            assert!(text.contains("slurm.conf:2: Weight=9: "), "{text}");
            assert!(
                text.contains("CPUs, Hidden, MCSPlugin, SlurmdPort"),
                "{text}"
            );
            assert!(!text.contains("secret"));
        }
    }

    #[test]
    fn labels_from_features_and_switches() {
        let it = try_files(&[
            (
                "slurm.conf",
                b"NodeName=n[1-3] Features=ib,cpu=zen\nNodeName=m\nTopologyPlugin=topology/tree",
            ),
            (
                "topology.conf",
                b"SwitchName=s1 Nodes=n[1-2]\nSwitchName=top Switches=s1",
            ),
        ]);
        let it = it.expect("an import");
        it.assert_has("quota.root", "topology = ['switch', 'switch2']");
        let report = it.report;
        let labels =
            "n[1-2]: labels = { cpu = \"zen\", ib = \"true\", switch = \"s1\", switch2 = \"top\" }";
        assert!(report.contains(labels), "{report}");
        assert!(report.contains("n3: labels = { cpu = \"zen\", ib = \"true\" }"));
    }
}

mod partitions {
    use super::*;

    #[test]
    fn keys_become_rules() {
        for (keys, rules) in [
            ("State=DOWN", "state = 'down'"),
            ("State=UP ReqResv=YES", "needs_booking = true"),
            ("OverSubscribe=EXCLUSIVE", "whole_nodes = true"),
            ("MaxTime=INFINITE DefaultTime=0:30", "default_time = '1m'"),
            ("MaxTime=9999-0", "max_time = '9999d'"),
            ("MaxTime=5 DefaultTime=10", "max_time = '5m'"),
            ("MinNodes=2", "min_job = { nodes = 2 }"),
            ("RootOnly=YES AllowGroups=a", "allow_users = ['root']"),
            (
                "DisableRootJobs=YES AllowGroups=ALL",
                "deny_users = ['root']",
            ),
            ("DefMemPerCPU=1 DefMemPerNode=2", "default_memory = '2MiB'"),
            ("MaxMemPerNode=1024", "max_per_node = { mem = '1GiB' }"),
            (
                "JobDefaults=DefCpuPerGPU=2 DefMemPerGPU=8",
                "default_cpus_per_gpu = 2; default_memory_per_gpu = '8MiB'",
            ),
            (
                "AllowAccounts=A DenyAccounts=b DenyQos=q",
                "allow_roles = ['a']; deny_qos = ['q']",
            ),
        ] {
            let it = site(&format!("PartitionName=p Nodes=ALL {keys}"), "", "");
            assert_eq!(it.table("partitions.p"), rules, "{keys}");
        }
    }

    #[test]
    fn job_ids_continue_after_slurms() {
        let with = |conf: &str, ids: &str| {
            try_files(&[("slurm.conf", conf.as_bytes()), ("ids", ids.as_bytes())])
        };
        let config = "MpiDefault = none\nNEXT_JOB_ID             = 3200451\n";
        let sacct = "User|JobID\nu1|7000002_[4-9]\nu1|12.batch\nu2|6999999+1\n";
        for (conf, ids, first) in [
            ("FirstJobId=500000", config, 5_000_000),
            ("FirstJobId=500000", sacct, 9_000_000),
            ("FirstJobId=20000000", config, 21_000_000),
            ("ClusterName=c", "JobID|JobIDRaw\n9_1|1999999\n", 3_000_000),
        ] {
            let it = with(conf, ids).expect("an import");
            it.assert_has("cluster", &format!("first_job_id = {first};"));
            assert!(it.report.contains("Slurm's last was"), "{}", it.report);
        }
        for (conf, first) in [
            ("FirstJobId=500000", 68_000_000),
            ("MaxJobId=999999", 1_000_000),
        ] {
            let it = site(conf, "", "");
            it.assert_has("cluster", &format!("first_job_id = {first};"));
            assert!(it.report.contains("id is not known"), "{}", it.report);
        }
        for ids in ["JobID|User\n", "NEXT_JOB_ID = 0\n", "hello"] {
            assert!(faults(with("ClusterName=c", ids)).contains("no job id found"));
        }
    }

    #[test]
    fn global_settings() {
        let conf = "SelectType=select/linear EnforcePartLimits=ALL MaxMemPerCPU=1024\n\
            Licenses=cad:3,sim.x\nPartitionName=a Nodes=ALL\n\
            PartitionName=b Nodes=ALL MaxMemPerCPU=4096";
        let it = site(conf, "", "");
        let cluster = "first_job_id = 68000000; users_extend_time = false; whole_nodes = true; preemptible = false; \
            require_all_partitions = true";
        assert_eq!(it.table("cluster"), cluster);
        assert_eq!(it.table("partitions.a"), "max_memory_per_cpu = '1GiB'");
        assert_eq!(it.table("partitions.b"), "max_memory_per_cpu = '4GiB'");
        it.assert_has("quota.root", "count = { cad = 3, 'sim.x' = 1 }");
    }

    #[test]
    fn node_sets() {
        let conf = "PartitionName=p Nodes=fast,z\nNodeName=DEFAULT Features=ib\nNodeName=a[08-10]\n\
            NodeName=b Feature=eth\nNodeSet=fast Feature=ib Nodes=c";
        assert_eq!(
            site(conf, "", "").table("partitions.p"),
            "nodes = 'a[08-10],c,z'"
        );
    }

    #[test]
    fn qos_is_inlined() {
        let conf = "AccountingStorageEnforce=limits\n\
            PartitionName=p Nodes=ALL Default=YES MaxTime=600 QOS=pq";
        let list = "Name|MaxWall|GrpJobs|Flags\npq|60|4|\nshort|30||\nover|120||OverPartQOS";
        let it = site(conf, "", list);
        assert_eq!(
            it.table("partitions.p"),
            "max_time = '1h'; cap = { jobs = 4 }"
        );
        assert_eq!(it.max_minutes("u1", "r", "over"), Some(120));
        it.assert_outcome(
            "MaxWall",
            Outcome::Approximated,
            "max_time is stricter than in Slurm in partition p",
        );
    }

    #[test]
    fn percentages_are_not_amounts() {
        let it = site(
            ENFORCED,
            "",
            "Name|Flags|GrpTRES|GrpJobs\nq|Relative|cpu=50|3",
        );
        assert_eq!(it.table("qos.q"), "cap = { jobs = 3 }");
        it.assert_outcome("GrpTRES", Outcome::NotCarried, "percentages");
    }

    #[test]
    fn only_its_flag_lifts_max_time() {
        let conf =
            "AccountingStorageEnforce=limits\nPartitionName=p Nodes=ALL Default=YES MaxTime=60";
        let it = site(
            conf,
            "",
            "Name|MaxWall|Flags\na|120|OverPartQOS\nb|120|PartitionTimeLimit",
        );
        assert_eq!(it.max_minutes("u1", "r", "a"), Some(60));
        assert_eq!(it.max_minutes("u1", "r", "b"), Some(120));
        it.assert_outcome("MaxWall", Outcome::Carried, "");
    }
}

mod accounts {
    use super::*;

    const TREE: &str = "Cluster - 'c':QOS='normal,low'\nParent - 'root'\n\
        Account - 'top':Fairshare=8:MaxWallDurationPerJob=60:MaxJobs=2:GrpJobs=9:QOS='+long'\n\
        Parent - 'top'\nAccount - 'a':QOS='-low'\nAccount - 'b':MaxWallDurationPerJob=120\n\
        Parent - 'a'\nUser - 'u1':DefaultAccount='b':Fairshare=3\n\
        User - 'u2':MaxJobs=5:QOS='long'\n\
        Parent - 'b'\nUser - 'u1':DefaultAccount='b':DefaultQOS='low'";
    const QOS: &str = "Name\nnormal\nlow\nlong";

    #[test]
    fn access_follows_associations() {
        let it = site(ENFORCED, TREE, QOS);
        for (user, role, qos, is_admitted) in [
            ("u1", "top/a", "long", true),
            ("u1", "top/a", "low", false),
            ("u1", "top/b", "low", true),
            ("u2", "top/a", "normal", false),
            ("u2", "top/b", "", false),
            ("u1", "top", "", false),
            ("u9", "batch", "", false),
        ] {
            assert_eq!(
                it.admits(user, role, qos),
                is_admitted,
                "{user} {role} {qos}"
            );
        }
        it.assert_has("users.u1", "default_role = 'top/b'");
        assert_eq!(it.policy().role_of_account("a"), Some("top/a"));
        let default = |user, role| it.job(user, role, "", |it| it.qos.to_owned());
        let defaults = [
            default("u1", "top/a"),
            default("u2", "top/a"),
            default("u1", "top/b"),
        ];
        assert_eq!(defaults, ["normal", "long", "low"]);
    }

    #[test]
    fn nothing_binds_unless_enforced() {
        let it = site("PartitionName=p Nodes=ALL", TREE, QOS);
        assert!(it.admits("u9", "top/a", "low"));
        assert_eq!(it.max_minutes("u1", "top/a", ""), None);
        it.assert_outcome("GrpJobs", Outcome::NoEffect, "lacks limits");
    }

    #[test]
    fn lower_levels_loosen_maxima() {
        let it = site(ENFORCED, TREE, QOS);
        assert_eq!(it.max_minutes("u1", "top/a", ""), Some(60));
        assert_eq!(it.max_minutes("u1", "top/b", ""), Some(120));
        assert!(it.table("roles.top").ends_with("cap = { jobs = 9 }"));
        it.assert_has("roles.\"top/b\"", "cap_per_user = { jobs = 2 }");
        it.assert_has("roles.\"top/a\".users.u1", "weight = 3; cap = { jobs = 2 }");
        it.assert_has("roles.\"top/a\".users.u2", "cap = { jobs = 5 }");
    }

    #[test]
    fn qos_replaces_maximum() {
        let it = site(ENFORCED, TREE, "Name|MaxWall\nnormal|\nlow|\nlong|600");
        assert_eq!(it.max_minutes("u2", "top/a", ""), Some(600));
        assert_eq!(it.max_minutes("u1", "top/a", "long"), Some(60));
        it.assert_outcome(
            "MaxWallDurationPerJob",
            Outcome::Approximated,
            "with QOS long",
        );
        let it = site(ENFORCED, TREE, "Name|MaxWall\nnormal|300\nlow|5\nlong|600");
        assert_eq!(it.max_minutes("u1", "top/a", ""), Some(300));
        it.assert_outcome("MaxWallDurationPerJob", Outcome::NoEffect, "every QOS");
    }

    #[test]
    fn associations_by_partition() {
        let conf = format!("{ENFORCED}PartitionName=q\nPartitionName=r");
        let dump = "User - root\nAccount - a\nParent - a\n\
            User - u1:Partition=q:MaxJobs=1:MaxWall=5\nUser - u1:Partition=r:MaxJobs=20:QOS=+low\n";
        let it = site(&conf, dump, QOS);
        it.assert_has(
            "partitions.q",
            "max_time = '5m'; cap_per_user = { jobs = 1 }",
        );
        it.assert_has("partitions.r", "cap_per_user = { jobs = 20 }");
        assert_eq!(
            it.table("roles.a.users.u1"),
            "allow_partitions = ['q', 'r']; allow_qos = ['low', 'normal']; cap = { jobs = 21 }"
        );
        it.assert_outcome("MaxJobs", Outcome::Carried, "");
        it.assert_outcome("PartitionName", Outcome::Approximated, "also bind root");
        it.assert_outcome("User", Outcome::Approximated, "here also low");
        for (more, rules, effect) in [
            (
                "User - u2:Partition=q:MaxJobs=3",
                "; cap_per_user = { jobs = 3 }",
                "3 running jobs in q",
            ),
            (
                "Account - b\nParent - b\nUser - u1:Partition=q:MaxJobs=1",
                "; cap_per_user = { jobs = 2 }",
                "2 running jobs in q",
            ),
            ("User - u2:Partition=q", "", "21 running jobs in q"),
        ] {
            let it = site(&conf, &format!("{dump}{more}"), QOS);
            assert_eq!(it.table("partitions.q"), format!("nodes = []{rules}"));
            it.assert_outcome("MaxJobs", Outcome::Approximated, effect);
            it.assert_outcome("MaxWall", Outcome::Approximated, "no limit in q");
        }
    }

    #[test]
    fn minutes_become_budgets() {
        let exact = "AccountingStorageEnforce=safe PriorityDecayHalfLife=0\nPartitionName=p";
        let priced = format!("{exact} TRESBillingWeights=CPU=2");
        for (conf, limit, minutes, outcome, reason) in [
            (exact, "cpu=90", Some(90), Outcome::Carried, ""),
            (exact, "billing=0", Some(0), Outcome::Carried, ""),
            (
                &priced,
                "billing=6000000000",
                Some(6_000_000_000),
                Outcome::Carried,
                "",
            ),
            (&priced, "cpu=90", None, Outcome::NotCarried, "no limit"),
            (
                ENFORCED,
                "billing=9",
                Some(9),
                Outcome::Approximated,
                "tighter",
            ),
            (
                ENFORCED,
                "billing=9",
                Some(9),
                Outcome::Approximated,
                "whole time limit",
            ),
            (
                "PartitionName=p",
                "billing=9",
                None,
                Outcome::NoEffect,
                "lacks limits",
            ),
        ] {
            let it = site(conf, &format!("Account - a:GrpTRESMins={limit}"), QOS);
            let budget = it.job("u1", "a", "", |it| it.first(Rules::time, Key::Budget));
            assert_eq!(budget, minutes.map(Span::minutes), "{limit}");
            it.assert_outcome("GrpTRESMins", outcome, reason);
        }
    }

    #[test]
    fn shares_become_weights() {
        let dump = "User - root\nAccount - 'r&d':Fairshare=2147483647\n\
            Account - big:Fairshare=4000000\n\
            Parent - 'r&d'\nAccount - x:Fairshare=30\nAccount - y:Fairshare=10";
        let it = site(ENFORCED, dump, QOS);
        let weights = ["big", "r_d", "\"r_d/x\"", "slurm-root"];
        let weights = weights.map(|role| {
            it.table(&format!("quota.roles.{role}"))
                .replace("weight = ", "")
        });
        assert_eq!(weights, ["1000000", "10", "30", "0.25"]);
        it.assert_has("roles.r_d", "account = 'r&d'");
    }

    #[test]
    fn broken_trees_are_refused() {
        for (dump, fault) in [
            ("Parent - gone", "no line above defines"),
            ("Account - a\nAccount - A", "dump:2: Account=A"),
            ("Account - a:GrpTRES=cpu=many", "expected a whole number"),
            ("Account|User", "sacctmgr dump"),
        ] {
            assert!(
                faults(try_site(ENFORCED, dump, "")).contains(fault),
                "{dump}"
            );
        }
    }
}

mod order {
    use super::*;

    #[test]
    fn tiers_become_bands() {
        let conf = "PreemptType=preempt/partition_prio PreemptMode=REQUEUE\n\
            PartitionName=top Nodes=a PriorityTier=9\nPartitionName=mid Nodes=a PriorityTier=5\n\
            PartitionName=low Nodes=a GraceTime=90\nPartitionName=apart Nodes=b\n\
            PartitionName=safe Nodes=a PreemptMode=OFF";
        let it = site(conf, "", "");
        assert_eq!(
            it.table("partitions.top"),
            "nodes = 'a'; tier = 9; band = 'production'"
        );
        assert_eq!(
            it.table("partitions.mid"),
            "nodes = 'a'; tier = 5; preemptible = true; suspend = false"
        );
        it.assert_has("partitions.low", "band = 'spill'; preemptible = true");
        assert_eq!(it.table("partitions.apart"), "nodes = 'b'; tier = 1");
        it.assert_has(
            "quota.root",
            "{ reclaim = 'guarantee', grace = '1m30s', max_band = 'production' }",
        );
        assert!(
            it.report
                .contains("safe: its jobs also preempt those of partition 'low'")
        );
    }

    #[test]
    fn jobs_cannot_raise_band() {
        use mete_model::quota::Band::{Batch, Production, Spill};

        let tiers = "PreemptType=preempt/partition_prio PreemptMode=REQUEUE\n\
            PartitionName=top Nodes=a PriorityTier=9\nPartitionName=mid Nodes=a PriorityTier=5\n\
            PartitionName=low Nodes=a\nPartitionName=apart Nodes=b";
        let list = "Name|Preempt\ntop|mid,low\nmid|low\nlow|\napart|";
        let by_qos = site("PreemptType=preempt/qos PreemptMode=REQUEUE", "", list);
        let role = RolePath::new("r").expect("a role");
        for policy in [site(tiers, "", "").policy(), by_qos.policy()] {
            let bands = ["top", "mid", "low", "apart", ""].map(|name| {
                let job = Submission {
                    user: "u1",
                    role: &role,
                    partition: name,
                    qos: name,
                };
                policy.rules_for(job).band(Some(Production))
            });
            assert_eq!(bands, [Production, Batch, Spill, Batch, Batch].map(Some));
        }
    }

    #[test]
    fn preemption_by_qos() {
        let list = "Name|Preempt|PreemptMode\nnormal|idle|cluster\nidle||cancel";
        let it = site("PreemptType=preempt/qos PreemptMode=REQUEUE", "", list);
        assert!(it.job("u1", "r", "idle", |it| it.is_preemptible()));
        assert!(!it.job("u1", "r", "", |it| it.is_preemptible()));
        it.assert_outcome("PreemptMode", Outcome::Approximated, "--requeue");
        it.assert_has("qos.idle", "requeue = false");
        let it = site("PreemptType=preempt/none", "", list);
        assert!(!it.job("u1", "r", "idle", |it| it.is_preemptible()));
        it.assert_outcome("Preempt", Outcome::NoEffect, "PreemptType");
    }

    #[test]
    fn suspend_is_carried() {
        let conf = "PreemptType=preempt/partition_prio PreemptMode=SUSPEND,GANG\n\
            PartitionName=top Nodes=a PriorityTier=9\nPartitionName=low Nodes=a\n\
            PartitionName=short Nodes=a PreemptMode=REQUEUE";
        let it = site(conf, "", "");
        let suspends = |name| it.table(name).contains("suspend = true");
        assert_eq!(
            ["partitions.top", "partitions.low", "partitions.short"].map(suspends),
            [false, true, false]
        );
        let list = "Name|Preempt|PreemptMode\ntop|normal|\nnormal|idle|cluster\nidle||suspend";
        let it = site("PreemptType=preempt/qos PreemptMode=REQUEUE", "", list);
        assert!(it.job("u1", "r", "idle", |it| it.suspends()));
        assert!(!it.job("u1", "r", "normal", |it| it.suspends()));
    }

    #[test]
    fn qos_priority() {
        let list = "Name|Priority\nnormal|0\nhigh|50";
        let it = site(
            "PriorityWeightQOS=100 PriorityWeightFairshare=400",
            "",
            list,
        );
        assert_eq!(it.table("qos.high"), "weight = 2");
        it.assert_outcome("Priority", Outcome::Approximated, "equal between accounts");
        assert_eq!(
            site("PriorityWeightQOS=100", "", list).table("qos.high"),
            "tier = 50"
        );
        let it = site(
            "PriorityWeightQOS=100 PriorityType=priority/basic",
            "",
            list,
        );
        assert_eq!(it.table("qos.high"), "");
        it.assert_has("quota.root", "usage_half_life = '0s'");
    }

    #[test]
    fn partition_tier_precedes_qos() {
        let conf = "PriorityWeightQOS=100000 PriorityWeightFairshare=10\n\
            PartitionName=a\nPartitionName=b PriorityTier=65533";
        let it = site(conf, "", "Name|Priority\nnormal|0\nx|1000000\ny|2000000000");
        it.assert_outcome("Priority", Outcome::Carried, "");
        let (policy, role) = (it.policy(), &RolePath::new("r").expect("a role"));
        let tier = |partition, qos| {
            policy
                .rules_for(Submission {
                    user: "u1",
                    role,
                    partition,
                    qos,
                })
                .tier()
        };
        let tiers = ["a", "b"].map(|it| ["normal", "x", "y"].map(|qos| tier(it, qos)));
        assert!(tiers.concat().is_sorted_by(|a, b| a < b), "{tiers:?}");
    }

    #[test]
    fn partition_factor_yields_to_heavier_qos() {
        for (weight, rule, reason) in [(10, "tier = 2", "one tier"), (900, "priority = 5", "equal")]
        {
            let conf = format!(
                "PriorityWeightQOS={weight} PriorityWeightPartition=100\n\
                 PartitionName=a\nPartitionName=b Nodes=ALL PriorityJobFactor=5"
            );
            let it = site(&conf, "", "Name|Priority\nnormal|0\nhigh|1");
            assert_eq!(it.table("partitions.b"), rule);
            it.assert_outcome("PriorityJobFactor", Outcome::Approximated, reason);
        }
    }

    #[test]
    fn billing_weights_merge() {
        let conf = "PriorityWeightFairshare=1 PriorityDecayHalfLife=60-0\n\
            NodeName=c\nNodeName=g Gres=gpu:2\n\
            PartitionName=c Nodes=c Default=YES TRESBillingWeights=\"CPU=1,Mem=0.25G\"\n\
            PartitionName=g Nodes=g TRESBillingWeights=cpu=2,mem=256T,GRES/gpu=8";
        let it = site(conf, "", "");
        it.assert_has(
            "quota.root",
            "usage_half_life = '30d'; usage_weights = { cpu = 1, mem = 0.25, gpu = 8 }",
        );
        let notes = it
            .findings
            .iter()
            .filter(|it| it.key == "TRESBillingWeights");
        let notes: Vec<&str> = notes.map(|it| it.reason.as_str()).collect();
        assert_eq!(
            notes,
            [
                "",
                "fair share, unlike billing, has one set of weights, with cpu=1"
            ]
        );
    }
}

#[test]
fn report_opens_top_roles() {
    let dump = "Parent - 'root'\nAccount - 'ml'\nUser - 'root'\nParent - 'ml'\nAccount - 'vision'";
    let grant = "  mete access grant user --everyone --role";
    let commands = format!(":\n{grant} ml\n{grant} slurm-root\n");
    for (conf, effect) in [(ENFORCED, "decides"), ("ClusterName=c", "Anyone may")] {
        let report = site(conf, dump, "").report;
        assert!(
            report.ends_with(&commands) && report.contains(effect),
            "{report}"
        );
    }
    assert!(!site(ENFORCED, "", "").report.contains(grant));
}

#[test]
fn large_partition_gets_label() {
    use mete_model::policy::ScopeKind;

    let conf = "NodeName=node[0001-3000]\nPartitionName=big Nodes=node[0001-2000]\n";
    let imported = site(conf, "", "");
    let policy = imported.policy();
    let rules = policy
        .get(ScopeKind::Partition, "big")
        .expect("a partition");
    assert_eq!(
        rules.names(Key::NodeLabels),
        Some(&["partition-big".to_owned()].into())
    );
    assert_eq!(imported.labels[0].nodes, "node[0001-2000]");
}

#[test]
fn large_queue_names_setting() {
    let it = site("MaxJobCount=500000", "", "");
    it.assert_outcome("MaxJobCount", Outcome::Approximated, "queue.max_jobs");
}

#[test]
fn framework_settings_are_listed() {
    let conf = format!("{ENFORCED}KillWait=120\nMailProg=/usr/bin/smail\nMailDomain=example.org\n");
    let report = site(&conf, "", "").report;
    for setting in [
        "slurm.kill_wait = \"120s\"",
        "mail.program = \"/usr/bin/smail\"",
        "mail.domain",
    ] {
        assert!(report.contains(setting), "{report}");
    }
}

#[test]
fn settings_of_sessions_are_reported() {
    let conf = "PrologFlags=Alloc,Contain,X11\nLaunchParameters=use_interactive_step\nUsePAM=1\n\
                JobContainerType=job_container/tmpfs\n";
    let it = site(conf, "", "");
    assert!(it.report.contains("slurm.interactive_step = true"));
    it.assert_outcome("PrologFlags", Outcome::NotCarried, "PAM rules");
    it.assert_outcome("UsePAM", Outcome::NotCarried, "pam_limits");
    it.assert_outcome("JobContainerType", Outcome::NotCarried, "/tmp");
}

#[test]
fn keys_that_change_jobs() {
    let conf = "ClusterName=Uni JobRequeue=0 JobFileAppend=1 KillOnBadExit=1 WaitTime=30\n\
        PropagateResourceLimits=NONE PriorityFlags=MAX_TRES PriorityUsageResetPeriod=MONTHLY";
    let it = site(conf, "", "Name|UsageFactor\nfree|0.000000");
    it.assert_has("cluster", "name = 'uni'");
    it.assert_has(
        "cluster",
        "requeue = false; append_output = true; kill_on_bad_exit = true",
    );
    it.assert_has("cluster", "billing_max = true; budget_period = 'month'");
    assert_eq!(it.table("qos.free"), "billing_factor = 0");
    it.assert_outcome("WaitTime", Outcome::NotCarried, "goes on");
    it.assert_outcome("PropagateResourceLimits", Outcome::NotCarried, "STACK");
}
