//! Translates forty typical Slurm scripts and checks that every line becomes a flag, a note or an
//! error.

use std::collections::BTreeMap;

use mete_jobs::submit::directives::directives;
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::job::{self, spec};
use mete_jobs::submit::script::{is_script, parse, read};
use mete_jobs::submit::{Outcome, Submitter};
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

use super::{Translated, translate};

const SUBMITTER: Submitter = Submitter {
    export_all: None,
    apply_sbatch: crate::submit::apply,
    allocations: true,
    slurm_roles: || Ok(BTreeMap::new()),
    warn: |_| {},
};

fn read_text(text: &str) -> Outcome<JobSpec> {
    read("/srv/run-it.sh".as_ref(), text, false, SUBMITTER)
}

/// The script after `#!/bin/bash`, the expected flags, and the noted and rejected line numbers.
/// No flags mean that the job carries its Slurm request.
type Case = (
    &'static str,
    &'static str,
    &'static [usize],
    &'static [usize],
);

const SCRIPTS: [Case; 40] = [
    // Single programs.
    (
        "#SBATCH --job-name=hello\n#SBATCH --time=00:05:00\necho hi",
        "--name=hello --time=5m --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -J blast\n#SBATCH -c 8\n#SBATCH --mem=16G\n#SBATCH -t 1-12\nblastn",
        "--name=blast --time=1d12h --cores 8 --memory 16GiB",
        &[],
        &[],
    ),
    (
        "#SBATCH -n 1 -c 4 --mem-per-cpu=2000 # small\nmake -j4",
        "--cores 4 --memory 8000MiB",
        &[],
        &[],
    ),
    (
        "#SBATCH --output=l/%x-%j.out\n#SBATCH --error=l/%x-%j.err\n#SBATCH --open-mode=append\na",
        "--out=l/%x-%j.out --err=l/%x-%j.err --append --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -o slurm.%N.%j.out\n#SBATCH -e slurm.%N.%j.err\n#SBATCH -D /scratch/ada\n./a",
        "--out=slurm.%N.%j.out --err=slurm.%N.%j.err --chdir=/scratch/ada --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH --ntasks=8\n#SBATCH --mem=32G\npython pool.py",
        "--cores 8 --memory 32GiB",
        &[0],
        &[],
    ),
    (
        "#SBATCH --nodes=1\n#SBATCH --ntasks-per-node=28\n#SBATCH --time=120\nRscript fit.R",
        "--time=2h --cores 28",
        &[],
        &[],
    ),
    (
        "#SBATCH --tmp=50G\n#SBATCH --nice=200\n#SBATCH --comment='second try'\n./a",
        "--disk=50GiB --priority=-2 --cpus 1",
        &[4],
        &[],
    ),
    (
        "#SBATCH --export=NONE\n#SBATCH --get-user-env\n./a",
        "--cpus 1",
        &[3],
        &[],
    ),
    (
        "#SBATCH --hold --parsable --verbose\n#SBATCH --begin=now+2hours\n./a",
        "--hold --begin=now+2hours --cpus 1",
        &[],
        &[],
    ),
    // Arrays.
    (
        "#SBATCH --array=1-100%10\n#SBATCH -o out/%A_%a.txt\n./sim $SLURM_ARRAY_TASK_ID",
        "--array=1-100%10 --out=out/%A_%a.txt --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -a 0-31:4\n#SBATCH --cpus-per-task 2\n./sim",
        "--array=0-31:4 --cores 2",
        &[],
        &[],
    ),
    (
        "#SBATCH --array=1,3,5,7\n#SBATCH --requeue\n#SBATCH --mem 500M\n./sim",
        "--array=1,3,5,7 --requeue --cpus 1 --memory 500MiB",
        &[],
        &[],
    ),
    (
        "#SBATCH --array=0-9\n#SBATCH --gres=gpu:1\npython eval.py",
        "--array=0-9 --cpus 1 --gpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH --array=1-4\n#SBATCH --nodes=2\nmpirun ./a",
        "",
        &[],
        &[],
    ),
    // MPI.
    (
        "#SBATCH --nodes=4\n#SBATCH --ntasks-per-node=16\n#SBATCH --time=02:00:00\nmpirun ./solver",
        "--time=2h --cores 16 --gang 4 --launcher --spread node:1",
        &[],
        &[],
    ),
    (
        "#SBATCH -N 2 -n 8 --mem-per-cpu=1G\nmpirun ./ring",
        "--cores 4 --memory 4GiB --gang 2 --launcher --spread node:1",
        &[],
        &[],
    ),
    (
        "#SBATCH -N2\n#SBATCH -n6\n#SBATCH -c2\nexport OMP_NUM_THREADS=2\nmpirun ./hybrid",
        "--cores 6 --gang 2 --launcher --spread node:1",
        &[],
        &[],
    ),
    (
        "#SBATCH --nodes=2\n#SBATCH --ntasks=5\nmpirun ./a",
        "",
        &[],
        &[],
    ),
    (
        "#SBATCH --nodes=2\n#SBATCH --exclusive\nmpirun ./a",
        "",
        &[],
        &[],
    ),
    ("#SBATCH -n 64\nsrun ./wrf.exe", "", &[], &[]),
    (
        "#SBATCH --hint=nomultithread\n#SBATCH --distribution=block\n#SBATCH -n 16 -N 1\nmpirun a",
        "--whole-cores --cores 16",
        &[3],
        &[],
    ),
    (
        "#SBATCH --switches=1\n#SBATCH --contiguous\n#SBATCH -N 8\nmpirun ./a",
        "--switches=1 --cpus 1 --gang 8 --launcher --spread node:1",
        &[3],
        &[],
    ),
    (
        "#SBATCH --threads-per-core=1\n#SBATCH --mem=0\n#SBATCH -N 2\nmpirun ./a",
        "",
        &[],
        &[],
    ),
    // GPUs.
    (
        "#SBATCH --gres=gpu:a100:2\n#SBATCH -c 16 --mem=120G\npython train.py",
        "--cores 16 --memory 120GiB --gpus 2:a100",
        &[],
        &[],
    ),
    (
        "#SBATCH --gpus=4\n#SBATCH --nodes=2\n#SBATCH --gpus-per-node=2\ntorchrun train.py",
        "--cpus 1 --gpus 2 --gang 2 --launcher --spread node:1",
        &[],
        &[],
    ),
    (
        "#SBATCH -G v100:1\n#SBATCH --mem-per-gpu=30G\npython train.py",
        "",
        &[],
        &[],
    ),
    (
        "#SBATCH -N 2 --ntasks-per-node=4 --gpus-per-task=1\nmpirun python train.py",
        "--cores 4 --gpus 4 --gang 2 --launcher --spread node:1",
        &[],
        &[],
    ),
    (
        "#SBATCH --gres=gpu:1,lscratch:100\n#SBATCH --gpu-bind=closest\npython a.py",
        "",
        &[],
        &[],
    ),
    // Dependencies and time.
    (
        "#SBATCH --dependency=afterok:41:42\n#SBATCH --kill-on-invalid-dep=no\n./post",
        "--dependency=afterok:41:42 --keep-unmet --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -d singleton\n#SBATCH -J nightly\n#SBATCH --no-requeue\n./nightly",
        "--dependency=singleton --name=nightly --no-requeue --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH --signal=B:USR1@300\n#SBATCH --time=24:00:00\ntrap save USR1\n./a & wait",
        "--signal=10@300s --time=1d --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH --signal=USR1@60\n#SBATCH --deadline=2026-07-01T08:00:00\n./a",
        "",
        &[],
        &[],
    ),
    (
        "#SBATCH --time-min=60 --time=1-00:00:00\n#SBATCH --reservation=course\n./a",
        "--time-min=1h --time=1d --cpus 1",
        &[],
        &[3],
    ),
    // Mail, accounts and placement.
    (
        "#SBATCH --mail-type=END,FAIL\n#SBATCH --mail-user=ada@example.org\n./a",
        "--mail-on=end,fail --mail-to=ada@example.org --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -A physics\n#SBATCH --partition=long\n#SBATCH --qos=normal\n./a",
        "--role science/physics --cpus 1",
        &[],
        &[],
    ),
    (
        "#SBATCH -p debug\n#SBATCH --constraint=\"ib&skylake\"\n./a",
        "--constraint=ib --constraint=skylake --cpus 1",
        &[0],
        &[],
    ),
    (
        "#SBATCH --constraint=[rack1|rack2]\n#SBATCH --exclude=n[07-08],m1\n./a",
        "--constraint=node!=n07|n08|m1 --cpus 1",
        &[],
        &[2],
    ),
    (
        "#SBATCH --licenses=matlab:2,ansys\n#SBATCH -w n3\n./a",
        "--licence=matlab=2 --licence=ansys=1 --constraint=node=n3 --cpus 1",
        &[],
        &[],
    ),
    // Mistakes that Slurm does not report.
    (
        "#SBATCH --mem=4G four gigs are enough\n#SBATCH --tiem=10\necho\n#SBATCH --time=10",
        "--cpus 1 --memory 4GiB",
        &[5],
        &[2, 2, 2, 2, 3],
    ),
];

fn translated(script: &str) -> Translated {
    let text = format!("#!/bin/bash\n{script}\n");
    let found = directives(&text, "#SBATCH").expect("closed quotes");
    let roles = BTreeMap::from([("physics".to_owned(), "science/physics".to_owned())]);
    translate(&text, &found, &roles, true)
}

/// The line number of each message; 0 if it has none.
fn lines(messages: &[String]) -> Vec<usize> {
    let line = |message: &String| {
        let rest = message.strip_prefix("line ")?;
        rest.split(':').next()?.parse().ok()
    };
    messages
        .iter()
        .map(|message| line(message).unwrap_or(0))
        .collect()
}

#[test]
fn translates_typical_scripts() {
    for (script, flags, noted, refused) in SCRIPTS {
        let result = translated(script);
        assert_eq!(lines(&result.notes), noted, "{script}\n{:#?}", result.notes);
        assert_eq!(
            lines(&result.refused),
            refused,
            "{script}\n{:#?}",
            result.refused
        );
        let words = result.lines().flatten();
        let words: Vec<String> = words.filter(|word| word != "--slurm-names").collect();
        assert_eq!(result.job.is_some(), flags.is_empty(), "{script}");
        if !flags.is_empty() {
            assert_eq!(words.join(" "), flags, "{script}");
        }
    }
}

#[test]
fn converted_flags_are_equivalent() {
    let invalid = [
        "#SBATCH --job-name=",
        "#SBATCH --chdir=",
        "#SBATCH --licenses=matlab:0",
        "#SBATCH --priority=high",
        "#SBATCH --priority=3000000000",
        "#SBATCH --mem=9000T",
    ];
    let spec = |flags: JobFlags| {
        let mut spec = JobSpec::default();
        job::apply(&flags, &mut spec);
        // A relative start time depends on when it is read.
        let begins = spec
            .conditions
            .as_mut()
            .map(|it| std::mem::take(&mut it.begin_ms) > 0);
        (spec, begins, flags.needs)
    };
    for script in SCRIPTS.iter().map(|case| case.0).chain(invalid) {
        let result = translated(script);
        let parsed = parse(result.lines().flatten());
        assert_eq!(parsed.is_err(), invalid.contains(&script), "{script}");
        assert_eq!(result.job_flags().map(spec), parsed.map(spec), "{script}");
    }
}

#[test]
fn repeated_constraints_and_licences_add_up() {
    let text = "#SBATCH -C avx -x n1 -L ansys\n#SBATCH -C ib -x n2 -L matlab\n";
    let found = directives(text, "#SBATCH").expect("directives");
    let result = translate(text, &found, &mete_jobs::submit::Roles::new(), true);
    let words: String = result.lines().flatten().collect();
    for value in ["avx", "n1", "ansys", "ib", "n2", "matlab"] {
        assert!(words.contains(value), "{words}");
    }
}

#[test]
fn unsupported_lines_fail_unless_lenient() {
    let text = "#!/bin/bash\n#SBATCH -J sim -a 0-3 -t 10 --mem=64M\n#SBATCH --export=A=1\n./sim\n";
    assert!(is_script(text));
    let path = std::path::Path::new("sim.sh");
    let spec = read(path, text, false, SUBMITTER).expect("a job");
    assert_eq!((spec.name.as_str(), spec.array.as_str()), ("sim", "0-3"));
    assert_eq!(spec.time_limit_ms, 600_000);
    assert!(spec.slurm_names);
    assert_eq!(spec.environment["A"], "1");
    assert_eq!(spec.environment["SLURM_MEM_PER_NODE"], "64");
    let text = text.replace("-t 10", "-t 10 --x11 --bb=x");
    let error = read(path, &text, false, SUBMITTER).expect_err("two that cannot be done");
    assert_eq!(error.code, Code::Unsupported);
    let message = format!("{error} {}", error.facts.join(" "));
    assert!(
        message.contains("--x11") && message.contains("--bb"),
        "{message}"
    );
    read(path, &text, true, SUBMITTER).expect("without them");
}

#[test]
fn lenient_drops_allocation_for_conflicting_flags() {
    let script = tempfile::NamedTempFile::new().expect("a file");
    let text = "#!/bin/sh\n#SBATCH --exclusive --mem=64M\nscontrol show job\n";
    std::fs::write(&script, text).expect("written");
    let build = |words: &str| {
        let flags = parse(words.split(' ').map(str::to_owned)).expect("flags");
        job::spec(
            &flags,
            Some(&script.path().to_owned()),
            Vec::new(),
            SUBMITTER,
        )
    };
    assert!(build("--lenient").expect("a job").slurm.is_some());
    build("--cpus=0.5").expect_err("no whole CPU");
    let shape = build("--lenient --cpus=0.5").expect("a job").shape;
    let amounts = shape.map(|it| (it.cpu_milli, it.memory_bytes));
    assert_eq!(amounts, Some((500, 64 << 20)));
}

#[test]
fn lenient_keeps_compatible_allocation() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("job.sh");
    let flags = JobFlags {
        lenient: true,
        ..JobFlags::default()
    };
    for (option, is_allocation) in [
        ("--cores 4", true),
        ("--cores 3", false),
        ("--cpus 0.5", false),
        ("--gpus 0.5", false),
        ("--gang 2", false),
        ("--image busybox", false),
    ] {
        let text = format!("#!/bin/sh\n#SBATCH -n 2\n#BATCH {option}\nsrun true\n");
        std::fs::write(&path, text).expect("written");
        let spec = spec(&flags, Some(&path), Vec::new(), SUBMITTER).expect(option);
        assert_eq!(spec.slurm.is_some(), is_allocation, "{option}");
    }
}

#[test]
fn indented_directive_is_ignored_with_note() {
    let text = "#!/bin/sh\n  #SBATCH --array=0-3\necho\n";
    assert_eq!(read_text(text).expect("a job").array, "");
    let found = directives(text, "#SBATCH").expect("closed quotes");
    let notes = crate::translate::translate(text, &found, &BTreeMap::new(), true).notes;
    let is_indent_note =
        |message: &String| message.starts_with("line 2: ") && message.contains("indented");
    assert!(notes.iter().any(is_indent_note), "{notes:?}");
}

#[test]
fn full_job_name_is_preserved() {
    let (fits, long) = ("n".repeat(64), "n".repeat(65));
    for (given, name, full_name) in [
        (fits.as_str(), fits.as_str(), ""),
        (&long, &fits, &long),
        ("lr=0.1 b", "lr-0.1-b", "lr=0.1 b"),
    ] {
        let spec = read_text(&format!("#!/bin/sh\n#SBATCH -J '{given}'\n")).expect("a job");
        assert_eq!((&*spec.name, &*spec.full_name), (name, full_name));
    }
}
