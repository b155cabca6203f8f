//! Builds the Debian package and the container image from the files in `src/package`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::{cargo, command, output, read, root, run};

/// A file or directory of the checkout, and its path in the package.
const FILES: [(&str, &str); 12] = [
    ("src/package/debian", "DEBIAN"),
    ("src/package/etc", "etc/mete"),
    ("src/package/systemd", "usr/lib/systemd/system"),
    ("src/package/sysusers.conf", "usr/lib/sysusers.d/mete.conf"),
    ("src/package/tmpfiles.conf", "usr/lib/tmpfiles.d/mete.conf"),
    ("src/package/monitoring", "usr/share/mete"),
    (
        "src/package/local-context.toml",
        "usr/share/mete/local-context.toml",
    ),
    (
        "src/package/rolling-upgrade",
        "usr/share/mete/rolling-upgrade",
    ),
    ("src/package/service.toml", "usr/share/mete/service.toml"),
    ("CHANGELOG.md", "usr/share/doc/mete/CHANGELOG.md"),
    ("LICENSE", "usr/share/doc/mete/copyright"),
    ("README.md", "usr/share/doc/mete/README.md"),
];

/// Each shell's completion file, and its last line. zsh runs the file in place of the first completion.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/mete", ""),
    ("fish", "usr/share/fish/vendor_completions.d/mete.fish", ""),
    (
        "zsh",
        "usr/share/zsh/vendor-completions/_mete",
        "_clap_dynamic_completer_mete\n",
    ),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Package this binary instead of building a release
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
    /// The Debian revision [default: the time of the last commit, so that later builds upgrade]
    #[arg(long, value_name = "N")]
    pub(crate) revision: Option<u64>,
    /// Skip compression, which is slow for a debug binary
    #[arg(long)]
    pub(crate) uncompressed: bool,
}

/// Writes the package to `target/debian`, and returns its path.
pub(crate) fn build(args: &Args) -> Result<PathBuf> {
    let binary = binary(args.binary.as_deref())?;
    let directory = root().join("target/debian");
    fs::create_dir_all(&directory)?;
    let work = tempfile::tempdir_in(directory.canonicalize()?)?;
    let tree = work.path().join("debian/mete");
    for (from, to) in FILES {
        copy(&root().join(from), &tree.join(to))?;
    }
    fs::create_dir(tree.join("etc/mete/services"))?;
    let mete = tree.join("usr/bin/mete");
    copy(&binary, &mete)?;
    run(command("strip").arg(&mete))?;
    let version = version(&mete, args.revision)?;
    write_help(&mete, &tree)?;

    // dpkg-shlibdeps insists on a source package.
    fs::write(work.path().join("debian/control"), "")?;
    let libraries = shell(work.path(), "dpkg-shlibdeps -O debian/mete/usr/bin/mete")?;
    let architecture = shell(&tree, "dpkg --print-architecture")?;
    let control = read(&tree.join("DEBIAN/control"))?
        .replace("@VERSION@", &version)
        .replace("@ARCHITECTURE@", &architecture)
        .replace(
            "@MAINTAINER@",
            &shell(root(), "git log -1 --format='%an <%ae>'")?,
        )
        .replace("@SIZE@", &shell(&tree, "du -sk --apparent-size | cut -f1")?)
        .replace(
            "@LIBRARIES@",
            libraries.trim_start_matches("shlibs:Depends="),
        );
    fs::write(tree.join("DEBIAN/control"), control)?;
    shell(
        &tree,
        "find etc -type f -printf '/%p\\n' | sort >DEBIAN/conffiles
         find usr -type f -exec md5sum {} + | sort -k2 >DEBIAN/md5sums
         chmod -R u=rwX,go=rX,g-s .",
    )?;

    let package = directory.join(format!("mete_{version}_{architecture}.deb"));
    let compression = if args.uncompressed { "-Znone" } else { "-Zxz" };
    let flags = ["--root-owner-group", compression, "--build"];
    output(command("dpkg-deb").args(flags).args([&tree, &package]))?;
    Ok(package)
}

#[derive(Debug, clap::Args)]
pub(crate) struct ImageArgs {
    /// Package this binary instead of building a release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The image's full name [default: localhost/mete, tagged like the Debian package]
    #[arg(long, value_name = "HOST/NAME:TAG")]
    tag: Option<String>,
}

/// Writes `target/image/mete.tar`, and returns the image's name.
pub(crate) fn build_image(args: &ImageArgs) -> Result<String> {
    let binary = binary(args.binary.as_deref())?;
    let version = version(&binary, None)?.replace('~', "-");
    let name = args
        .tag
        .clone()
        .unwrap_or(format!("localhost/mete:{version}"));
    let archive = root().join("target/image/mete.tar");
    let mut script = command(root().join("src/package/image"));
    output(
        script
            .arg(binary)
            .args(["mete", &name])
            .arg(with_parent(&archive)?),
    )?;
    Ok(name)
}

/// The given binary, or else a new release build.
fn binary(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = given {
        return Ok(std::path::absolute(path)?);
    }
    let build = "build --release --locked --bin mete --message-format json-render-diagnostics";
    let executable = |line: &str| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    };
    let messages = output(&mut cargo(build))?;
    messages
        .lines()
        .find_map(executable)
        .context("cargo built no binary")
}

fn version(mete: &Path, revision: Option<u64>) -> Result<String> {
    let text = output(command(mete).arg("--version"))?;
    let release = text
        .strip_prefix("mete ")
        .and_then(|rest| rest.split_whitespace().next());
    // In Debian's order, a tilde puts a pre-release before its release.
    let release = release.context("the binary is not mete")?.replace('-', "~");
    let revision = match revision {
        Some(number) => number.to_string(),
        None => shell(
            root(),
            "TZ=UTC git log -1 --format=%cd --date=format-local:%Y%m%d%H%M%S",
        )?,
    };
    Ok(format!("{release}-{revision}"))
}

/// Generates the manual pages and shell completions.
fn write_help(mete: &Path, tree: &Path) -> Result<()> {
    shell(
        tree,
        "usr/bin/mete man usr/share/man/man1 2>&1; gzip -9nr usr/share/man",
    )?;
    for (name, path, ending) in COMPLETIONS {
        let mut script = output(command(mete).args(["completion", name]))?;
        script = script.replace(&*mete.to_string_lossy(), "/usr/bin/mete") + ending;
        fs::write(with_parent(&tree.join(path))?, script)?;
    }
    Ok(())
}

fn shell(directory: &Path, script: &str) -> Result<String> {
    let flags = ["-o", "pipefail", "-ec", script];
    let text = output(command("bash").args(flags).current_dir(directory))?;
    Ok(text.trim().to_owned())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(command("cp").arg("-RLT").args([from, with_parent(to)?]))
}

fn with_parent(path: &Path) -> Result<&Path> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(path)
}
