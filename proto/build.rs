//! Compiles every `.proto` below `mete/` without protoc, and keeps the descriptor set for
//! reflection.

use std::path::{Path, PathBuf};

const EQ_AND_HASH: &str = "#[derive(Eq, Hash)]";

/// These traits are public API. prost omits them once a field is a repeated message, and then from
/// every message that contains this one too.
const HASHABLE: [&str; 14] = [
    ".mete.batch.v1.ChangeRequest",
    ".mete.batch.v1.Changes",
    ".mete.batch.v1.Element",
    ".mete.batch.v1.EndedElement",
    ".mete.batch.v1.SlurmRequest",
    ".mete.internal.v1.CheckpointUpdate",
    ".mete.internal.v1.ContainerEnd",
    ".mete.internal.v1.ExitRecord",
    ".mete.internal.v1.ShimSessionEvent",
    ".mete.internal.v1.StoredStatus",
    ".mete.types.v1.Shape",
    ".mete.types.v1.Status",
    ".mete.types.v1.StatusDetails",
    ".mete.types.v1.Steps",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let mut files = Vec::new();
    collect(&root.join("mete"), &mut files)?;
    files.sort();
    println!("cargo:rerun-if-changed=mete");
    for file in &files {
        println!("cargo:rerun-if-changed={}", file.display());
    }

    let descriptors = protox::compile(&files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(
        out.join("descriptors.bin"),
        prost::Message::encode_to_vec(&descriptors),
    )?;
    let builder = tonic_prost_build::configure();
    HASHABLE
        .iter()
        .fold(builder, |it, name| it.message_attribute(name, EQ_AND_HASH))
        .bytes(".")
        // In key order: equal messages have equal bytes, and the model keeps the same maps.
        .btree_map(".")
        .enum_attribute(".mete.internal.v1.ShimSessionEvent.what", EQ_AND_HASH)
        // Rarely set, and larger than the rest of their messages.
        .boxed(".mete.types.v1.RoleQuota.sharing")
        .boxed(".mete.types.v1.RootQuota.sharing")
        .boxed(".mete.types.v1.ClaimTerms.job")
        .boxed(".mete.types.v1.TaskSpec.details")
        .boxed(".mete.types.v1.Status.details")
        .boxed(".mete.internal.v1.StoredStatus.details")
        .boxed(".mete.admin.v1.ClaimRow.cap")
        .boxed(".mete.admin.v1.Node.task_usage")
        .boxed(".mete.admin.v1.Task.details")
        .boxed(".mete.admin.v1.Task.preemption_cost")
        .boxed(".mete.admin.v1.Task.ownership")
        .boxed(".mete.batch.v1.JobSpec.requested_size")
        .boxed(".mete.batch.v1.Changes.request")
        .boxed(".mete.batch.v1.Changes.constraints")
        .boxed(".mete.batch.v1.Element.details")
        .boxed(".mete.batch.v1.EndedElement.details")
        .codec_path("crate::codec::SmallBuffers")
        .include_file("mete.rs")
        .compile_fds(descriptors)?;
    for entry in std::fs::read_dir(out)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "rs") {
            std::fs::write(&path, erase_unary_types(&std::fs::read_to_string(&path)?))?;
        }
    }
    Ok(())
}

/// Routes the generated unary calls through `codec::unary`, for which tonic has no option. If its
/// code stops matching, that module is reported as unused.
fn erase_unary_types(code: &str) -> String {
    const CODEC: &str = "let codec = crate::codec::SmallBuffers::default();";
    const CALL: &str = "self.inner.unary(req, path, codec)";
    // Each RPC makes its codec and then uses it once.
    let mut parts = code.split(CODEC);
    let mut erased = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if part.contains("grpc.unary(method, req)") {
            erased += "let (method, codec) = crate::codec::unary::serve(method);";
        } else if !part.contains(CALL) {
            erased += CODEC;
        }
        erased += &part.replace(
            CALL,
            "crate::codec::unary::call(&mut self.inner, req, path)",
        );
    }
    erased
}

fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path
            .extension()
            .is_some_and(|extension| extension == "proto")
        {
            files.push(path);
        }
    }
    Ok(())
}
