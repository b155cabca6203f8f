//! The driver in a container's linker cache, with and without NVIDIA's container toolkit. The same
//! expectations hold for both, so the toolkit judges the agent's own hook.

use mete_proto::batch::v1::{JobSpec, SubmitRequest};
use mete_proto::types::v1::{Container, ContainerGroup, DeviceWant, Security, Shape};
use mete_test_support::containers::Release;
use mete_test_support::{tool, tool_path};

use super::fixture::{Fixture, KINDS, Report};
use crate::history::cluster::call;

const SPEC: &str = "/run/cdi/nvidia.yaml";
/// Prints where the dynamic linker finds `libcuda`.
const LOADED: &str = "set -- $(LD_PRELOAD=libcuda.so.1 LD_TRACE_LOADED_OBJECTS=1 /run/probe | \
    busybox grep libcuda); busybox realpath $3";
const COMPAT: &str = "/usr/local/cuda/compat";

/// The real generator writes the spec.
fn with_toolkit() -> Option<Fixture> {
    let (generator, hook) = (
        tool("nvidia/nvidia-ctk")?,
        tool_path("nvidia/nvidia-cdi-hook"),
    );
    let fixture = Fixture::new(Some(Release::Packaged))?;
    fixture.node.sh(&format!(
        "{} cdi generate --output={SPEC} --nvidia-cdi-hook-path={} 2>/dev/null",
        generator.display(),
        hook.display()
    ));
    Some(fixture)
}

fn without_toolkit() -> Option<Fixture> {
    Fixture::new(Some(Release::Packaged))
}

/// Builds an image with `ldconfig`, and returns the flags of its tasks.
fn image(fixture: &Fixture, name: &str, script: &str) -> String {
    fixture.image(
        name,
        &format!("install -D /sbin/ldconfig sbin/ldconfig; {script}"),
    )
}

#[track_caller]
fn assert_cached(listed: &str) {
    for library in ["libcuda.so.1 ", "libnvidia-ml.so.1 ", "libc.so.6 "] {
        assert!(listed.contains(library), "no {library} in {listed}");
    }
}

fn driver_is_cached(mut fixture: Fixture, has_toolkit: bool) {
    let plain = image(&fixture, "plain", "");
    fixture.start("");
    let run = |script| fixture.run(&plain, "--gpus=1", script).done();
    assert_cached(&run("/sbin/ldconfig -p"));
    // Installing a package runs it again.
    assert_cached(&run("/sbin/ldconfig && /sbin/ldconfig -p"));
    let of_toolkit = "echo $NVIDIA_CTK_LIBCUDA_DIR; busybox readlink /usr/lib/*/libcuda.so; true";
    let output = run(of_toolkit);
    let is_toolkits = output.starts_with("/usr/lib/") && output.ends_with("\nlibcuda.so.1");
    assert_eq!(is_toolkits, has_toolkit, "{output}");
    if !has_toolkit {
        run("test -f /usr/local/nvidia/lib64/libcuda.so");
    }
    fixture.probe(&plain, "--gpus=2").assert_isolated(2);

    // This image has no ldconfig.
    let cached = "busybox grep -c libcuda.so.1 /etc/ld.so.cache";
    fixture.run(KINDS[1], "--gpus=1", cached).done();
    assert_cached(&run_restricted(&fixture, "mete.test/plain:1"));
}

/// Lists the cache as an ordinary user with a read-only root, which only the API can ask for.
fn run_restricted(Fixture { site, .. }: &Fixture, image: &str) -> String {
    let container = Container {
        name: "main".to_owned(),
        image: image.to_owned(),
        user: "1234:1234".to_owned(),
        security: Some(Security {
            read_only_root: true,
            drop_capabilities: vec!["ALL".to_owned()],
            ..Security::default()
        }),
        ..Container::default()
    };
    let script = "busybox grep -q ' / overlay ro' /proc/mounts && /sbin/ldconfig -p";
    let spec = JobSpec {
        name: "restricted".to_owned(),
        user: "tester".to_owned(),
        command: ["sh", "-c", script].map(str::to_owned).into(),
        containers: Some(ContainerGroup {
            containers: vec![container],
            ..ContainerGroup::default()
        }),
        shape: Some(Shape {
            cpu_milli: 100,
            devices: vec![DeviceWant {
                class: "gpu".to_owned(),
                count: 1,
                ..DeviceWant::default()
            }],
            ..Shape::default()
        }),
        ..JobSpec::default()
    };
    let request = SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    };
    let job = call(site, async |mut batch| batch.submit(request).await)
        .expect("a job")
        .job;
    site.mete(&["wait", &job]).done();
    site.mete(&["logs", &job]).done()
}

#[test]
fn toolkit_caches_driver() {
    with_toolkit()
        .into_iter()
        .for_each(|it| driver_is_cached(it, true));
}

#[test]
fn agent_caches_driver() {
    without_toolkit()
        .into_iter()
        .for_each(|it| driver_is_cached(it, false));
}

fn newer_compat_is_used(mut fixture: Fixture) {
    // The library's version, the drivers that its note lists, and whether it beats 550.54.15.
    let cases = [
        ("570.86.10", "", true),
        ("550.90.07", "", false),
        ("550.90.07", "535,550", true),
        ("550.40.07", "535,550", false),
        ("580.65.06", "535,570", false),
    ];
    let mut images = Vec::new();
    for (number, (version, drivers, _)) in cases.iter().enumerate() {
        let note = format!(
            r#".section .note.cuda.fwd_compatibility,"a",@note; .balign 4; .long 19, 2f - 1f, 1
               .asciz "NVIDIA Corporation"; .balign 4; 1: .asciz "{{\"Driver\":[{drivers}]}}"; 2: .balign 4"#
        );
        let note = if drivers.is_empty() { "" } else { &note };
        let script = format!(
            "mkdir -p .{COMPAT}; cd .{COMPAT}; printf '%s\n' '{note}' |
             cc -shared -Wl,-soname,libcuda.so.1,-z,noexecstack -o libcuda.so.{version} -x assembler -
             ln -s libcuda.so.{version} libcuda.so.1"
        );
        images.push(fixture.image(&format!("compat{number}"), &script));
    }
    fixture.start("");
    for (image, case @ (_, _, is_used)) in images.iter().zip(cases) {
        // As in NVIDIA's images.
        let flags = "--gpus=1 --env=LD_LIBRARY_PATH=/usr/local/nvidia/lib64";
        let loaded = fixture.run(image, flags, LOADED).done();
        assert_eq!(loaded.contains(COMPAT), is_used, "{case:?}: {loaded}");
    }
}

#[test]
fn toolkit_uses_newer_compat() {
    with_toolkit().into_iter().for_each(newer_compat_is_used);
}

#[test]
fn agent_uses_newer_compat() {
    without_toolkit().into_iter().for_each(newer_compat_is_used);
}

#[test]
fn stale_spec_gives_no_other_gpu() {
    let Some(mut fixture) = with_toolkit() else {
        return;
    };
    let plain = image(&fixture, "plain", "");
    fixture.start("devices.gpus = '0'");
    let run = |script| fixture.run(&plain, "--gpus=1", script).done();
    // Every entry now names another GPU's node, and so do the shared edits.
    fixture.node.sh(&format!(
        r"sed -Ei 's,/dev/nvidia([0-7]|-modeset)$,/dev/nvidia5,; s/minor: [0-9]+/minor: 5/' {SPEC}"
    ));
    Report::parse(&run("/run/probe")).assert_isolated(1);
    assert_ne!(run("echo $NVIDIA_CTK_LIBCUDA_DIR"), "");

    // The driver has been updated since.
    fixture
        .node
        .sh(&format!("sed -i s/550.54.15/535.1.2/g {SPEC}"));
    assert_eq!(run("echo $NVIDIA_CTK_LIBCUDA_DIR"), "");
    assert_cached(&run("/sbin/ldconfig -p"));
    fixture.site.wait_for_log("n1", "nvidia-ctk cdi generate");
}

#[test]
fn hook_runs_nothing_of_the_container() {
    let Some(mut fixture) = without_toolkit() else {
        return;
    };
    let (ran, volume) = (fixture.site.arg("ran"), fixture.site.arg("volume"));
    // The hook starts in the container's root directory, where a relative LD_PRELOAD would resolve.
    let script = format!(
        r#"mkdir {volume} sbin; ln -s /volume etc/ld.so.conf.d; mkdir volume
           printf '#!/bin/sh\n: >{ran}; : >/ran\n' >sbin/ldconfig; chmod +x sbin/ldconfig
           echo 'int creat(const char *, unsigned); __attribute__((constructor)) void f(void) {{ creat("{ran}", 0); }}' |
           cc -shared -fPIC -o mark.so -x c -"#
    );
    let odd = fixture.image("odd", &script);
    fixture.start("");
    let flags = format!("--gpus=1 --env=LD_PRELOAD=./mark.so --mount={volume}:/volume");
    let script = "[ ! -e /ran ] && busybox grep -c libcuda.so.1 /etc/ld.so.cache";
    fixture.run(&odd, &flags, script).done();
    fixture.node.sh(&format!("[ ! -e {ran} ]; rmdir {volume}"));
}
