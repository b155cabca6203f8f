//! Builds the images that the Kubernetes end-to-end suite needs, from the suite's own binaries and
//! those installed on this machine.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::containers::Image;

/// The registry in most of the images' names.
const REGISTRY: &str = "registry.k8s.io/e2e-test-images";

/// One user is in a group that only the image defines.
const USERS: &str = "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n\
    user-defined-in-image:x:1000:1000::/:/bin/sh\n";
const GROUPS: &str = "root:x:0:\nnogroup:x:65534:\nuser-defined-in-image:x:1000:\n\
    group-defined-in-image:x:50000:user-defined-in-image\n";

/// The suite expects the messages of busybox's shell, and that it exports variables of any name.
/// Some builds drop unusual names, and the shell prefers its limited built-in `nc`, so bash handles
/// those two cases.
const SHELL: &str = r#"#!/bin/bash
shell=busybox
while read -r -d '' variable; do
  [[ $variable =~ ^[A-Za-z_][A-Za-z_0-9]*= ]] || shell=bash
done < /proc/self/environ
[[ $* == *"nc -"* ]] && shell=bash
exec -a "$0" /bin/$shell "$@"
"#;

/// Exits on SIGTERM, which PID 1 ignores by default.
const PAUSE: &str = "trap 'exit 0' TERM INT; while :; do sleep 3600 & wait; done";

/// Writes root file systems below `directory` and returns their images. `programs` holds the
/// binaries of `tests/conformance`.
///
/// # Panics
/// If a binary is missing.
#[must_use]
pub fn images(programs: &Path, etcd: &Path, directory: &Path) -> Vec<Image> {
    let (tools, agnhost) = (directory.join("tools"), directory.join("agnhost"));
    let servers = directory.join("servers");
    for root in [&tools, &agnhost, &servers] {
        write_rootfs(root);
    }
    // Setuid and setgid.
    install(&programs.join("nonewprivs"), &tools, "bin/nnp", 0o6755);
    install(&programs.join("agnhost"), &agnhost, "agnhost", 0o755);
    for tool in ["dig", "getent"] {
        install_with_libraries(
            &Path::new("/usr/bin").join(tool),
            &agnhost,
            &format!("bin/{tool}"),
        );
    }
    symlink("agnhost", agnhost.join("agnhost-2")).expect("writable");
    std::fs::create_dir_all(agnhost.join("uploads")).expect("writable");
    // Files of its web servers.
    let certificate =
        "req -x509 -nodes -subj /CN=localhost -keyout localhost.key -out localhost.crt";
    let output = Command::new("openssl")
        .args(certificate.split(' '))
        .current_dir(&agnhost)
        .output();
    assert!(output.expect("openssl starts").status.success());
    std::fs::write(agnhost.join("data.json"), r#"{"image": "nautilus.jpg"}"#).expect("writable");
    install(
        &programs.join("sample-apiserver"),
        &servers,
        "bin/sample-apiserver",
        0o755,
    );
    install(etcd, &servers, "usr/local/bin/etcd", 0o755);
    // Only mounted as a volume.
    let kitten = directory.join("kitten");
    std::fs::create_dir_all(kitten.join("etc")).expect("writable");
    std::fs::write(kitten.join("data.json"), r#"{"image": "kitten.jpg"}"#).expect("writable");
    std::fs::write(kitten.join("etc/os-release"), "NAME=\"Alpine Linux\"").expect("writable");
    let image = |name: String, root: &PathBuf, entry: &[&str], command: &[&str]| {
        let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
        Image {
            name,
            root: root.clone(),
            entry: words(entry),
            command: words(command),
        }
    };
    let suite_image = |name: &str| format!("{REGISTRY}/{name}");
    let pause = "registry.k8s.io/pause:3.10.2".to_owned();
    let mut images = vec![
        image(suite_image("busybox:1.37.0-2"), &tools, &[], &["sh"]),
        image(
            suite_image("glibc-dns-testing:2.1.1"),
            &agnhost,
            &[],
            &["sh"],
        ),
        image(suite_image("kitten:1.8"), &kitten, &[], &[]),
        image(suite_image("nonewprivs:1.4"), &tools, &[], &["nnp"]),
        image(
            suite_image("sample-apiserver:1.29.2"),
            &servers,
            &["sample-apiserver"],
            &[],
        ),
        image(
            "registry.k8s.io/etcd:3.7.0-0".to_owned(),
            &servers,
            &[],
            &[],
        ),
        image(pause, &tools, &["/bin/sh", "-c", PAUSE], &[]),
    ];
    for name in ["agnhost:2.66.1", "agnhost:2.55"] {
        images.push(image(
            suite_image(name),
            &agnhost,
            &["/agnhost"],
            &["pause"],
        ));
    }
    // For these, the suite only needs a server on port 80.
    let server = ["/agnhost", "test-webserver"];
    for name in ["nginx:1.27.0-2", "nginx:1.28.0-2", "nautilus:1.8"] {
        images.push(image(suite_image(name), &agnhost, &server, &[]));
    }
    images
}

/// All tools of busybox, a shell that passes on every variable, and clients for HTTP and UDP.
fn write_rootfs(root: &Path) {
    for folder in ["bin", "etc", "proc", "sys", "dev", "run", "var", "tmp"] {
        std::fs::create_dir_all(root.join(folder)).expect("writable");
    }
    let sticky = std::fs::Permissions::from_mode(0o1777);
    std::fs::set_permissions(root.join("tmp"), sticky).expect("its own");
    install(Path::new("/bin/busybox"), root, "bin/busybox", 0o755);
    let listed = Command::new("/bin/busybox").arg("--list").output();
    let listed = String::from_utf8(listed.expect("it is there").stdout).expect("names");
    let others = ["busybox", "sh", "bash", "curl", "nc"];
    for tool in listed.lines().filter(|tool| !others.contains(tool)) {
        symlink("busybox", root.join("bin").join(tool)).expect("writable");
    }
    install_with_libraries(Path::new("/bin/bash"), root, "bin/bash");
    std::fs::write(root.join("bin/sh"), SHELL).expect("writable");
    let program = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(root.join("bin/sh"), program).expect("its own");
    install_with_libraries(Path::new("/bin/nc.openbsd"), root, "bin/nc");
    if Path::new("/usr/bin/curl").exists() {
        install_with_libraries(Path::new("/usr/bin/curl"), root, "bin/curl");
    }
    std::fs::write(root.join("etc/passwd"), USERS).expect("writable");
    std::fs::write(root.join("etc/group"), GROUPS).expect("writable");
}

fn install(from: &Path, root: &Path, to: &str, mode: u32) {
    let to = root.join(to);
    std::fs::create_dir_all(to.parent().expect("below the root")).expect("writable");
    let copied = std::fs::copy(from, &to);
    copied.unwrap_or_else(|error| panic!("{}: {error}", from.display()));
    std::fs::set_permissions(&to, std::fs::Permissions::from_mode(mode)).expect("its own");
}

/// Copies a host binary with its shared libraries.
fn install_with_libraries(program: &Path, root: &Path, to: &str) {
    install(program, root, to, 0o755);
    let ldd = Command::new("ldd").arg(program).output().expect("ldd");
    let ldd = String::from_utf8_lossy(&ldd.stdout).into_owned();
    let paths = ldd.split_whitespace().filter(|word| word.starts_with('/'));
    for path in paths {
        // Without ld.so.cache, the loader looks only in the system's directories.
        let to = match path.rsplit_once('/') {
            Some((_, name)) if !path.starts_with("/lib") => format!("lib/{name}"),
            _ => path.trim_start_matches('/').to_owned(),
        };
        install(Path::new(path), root, &to, 0o755);
    }
}
