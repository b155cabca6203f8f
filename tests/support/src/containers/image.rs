//! Builds container images locally, as archives that any container runtime can import.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A container image to build.
#[derive(Clone, Debug)]
pub struct Image {
    /// The full reference: `registry/name:tag`.
    pub name: String,
    /// The directory with all of its files.
    pub root: PathBuf,
    /// The default entrypoint.
    pub entry: Vec<String>,
    /// The default arguments.
    pub command: Vec<String>,
}

/// The prefix of OCI media types.
const KIND: &str = "application/vnd.oci.image";

/// Packs images below `directory` and returns the tar file. Images with the same root share a
/// layer. The unpacked form remains in `archive`.
pub(super) fn pack(directory: &Path, images: &[Image]) -> PathBuf {
    let archive = directory.join("archive");
    let blobs = archive.join("blobs/sha256");
    std::fs::create_dir_all(&blobs).expect("writable");
    let mut layers: BTreeMap<&Path, Blob> = BTreeMap::new();
    let mut manifests = Vec::new();
    for image in images {
        let layer = layers.entry(&image.root).or_insert_with(|| {
            let packed = directory.join("layer.tar");
            tar(&packed, &image.root);
            Blob::add(&packed, &blobs)
        });
        manifests.push(manifest(image, layer, (directory, &blobs)));
    }
    let index = format!(
        r#"{{"schemaVersion":2,"manifests":[{}]}}"#,
        manifests.join(",")
    );
    std::fs::write(archive.join("index.json"), index).expect("writable");
    let layout = r#"{"imageLayoutVersion":"1.0.0"}"#;
    std::fs::write(archive.join("oci-layout"), layout).expect("writable");
    let packed = directory.join("images.tar");
    tar(&packed, &archive);
    packed
}

/// Writes an image's manifest and returns its index entry.
fn manifest(image: &Image, layer: &Blob, (directory, blobs): (&Path, &Path)) -> String {
    let add = |text: &str| {
        let path = directory.join("text");
        std::fs::write(&path, text).expect("writable");
        Blob::add(&path, blobs)
    };
    let arch = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    // For these strings, `Debug` output is valid JSON.
    let Image { entry, command, .. } = image;
    let config = add(&format!(
        r#"{{"architecture":"{arch}","os":"linux",
            "config":{{"Entrypoint":{entry:?},"Cmd":{command:?},"Env":["PATH=/bin"]}},
            "rootfs":{{"type":"layers","diff_ids":["sha256:{}"]}}}}"#,
        layer.digest
    ));
    let manifest = add(&format!(
        r#"{{"schemaVersion":2,"mediaType":"{KIND}.manifest.v1+json",
            "config":{},"layers":[{}]}}"#,
        config.descriptor("config.v1+json"),
        layer.descriptor("layer.v1.tar"),
    ));
    format!(
        r#"{{"mediaType":"{KIND}.manifest.v1+json","digest":"sha256:{}","size":{},
            "annotations":{{"io.containerd.image.name":"{}"}}}}"#,
        manifest.digest, manifest.size, image.name
    )
}

/// A content-addressed file.
#[derive(Debug)]
struct Blob {
    digest: String,
    size: u64,
}

impl Blob {
    fn add(path: &Path, blobs: &Path) -> Self {
        let output = Command::new("sha256sum")
            .arg(path)
            .output()
            .expect("coreutils");
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        let digest = output.split(' ').next().expect("a digest").to_owned();
        let size = std::fs::copy(path, blobs.join(&digest)).expect("writable");
        Self { digest, size }
    }

    fn descriptor(&self, kind: &str) -> String {
        let Self { digest, size } = self;
        format!(r#"{{"mediaType":"{KIND}.{kind}","digest":"sha256:{digest}","size":{size}}}"#)
    }
}

fn tar(to: &Path, from: &Path) {
    let packed = Command::new("tar")
        .args(["--owner=0", "--group=0", "--numeric-owner", "-cf"])
        .arg(to)
        .arg("-C")
        .arg(from)
        .arg(".")
        .status();
    assert!(
        packed.is_ok_and(|packed| packed.success()),
        "tar packs {}",
        from.display()
    );
}
