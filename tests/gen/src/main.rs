//! Writes all generated files. With `--check`, only lists the stale ones.
//!
//! Generated code is committed, so building an image needs neither protoc nor this program.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

mod reference;

#[allow(dead_code, reason = "the kinds are for the operator's own test")]
#[path = "../../../operator/src/rbac.rs"]
mod rbac;

/// A generated file: its path in the repository and its expected content.
struct GeneratedFile {
    path: PathBuf,
    text: String,
}

fn main() -> Result<()> {
    let check = match std::env::args().nth(1).as_deref() {
        None => false,
        Some("--check") => true,
        Some(other) => bail!("unknown argument {other:?}; usage: gen [--check]"),
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .context("the package `tests` stands in the workspace's root")?;
    let mut stale = Vec::new();
    let mut files = generate_grpc_code(root)?;
    files.extend(generate_crds_and_rbac()?);
    files.extend(reference::generate_pages(root)?);
    for file in files {
        let path = root.join(&file.path);
        // An unreadable file counts as stale.
        if fs::read_to_string(&path).is_ok_and(|found| found == file.text) {
            continue;
        }
        if check {
            stale.push(file.path.display().to_string());
        } else {
            let folder = path.parent().context("a generated file has a folder")?;
            fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
            fs::write(&path, file.text).with_context(|| format!("write {}", path.display()))?;
            println!("wrote {}", file.path.display());
        }
    }
    if !stale.is_empty() {
        bail!(
            "stale: {}; run `cargo run -p gen` and commit",
            stale.join(", ")
        );
    }
    Ok(())
}

/// Generates Rust code for the messages and services of `proto/postroad/v1/*.proto`.
fn generate_grpc_code(root: &Path) -> Result<Vec<GeneratedFile>> {
    let include = root.join("proto");
    let folder = include.join("postroad/v1");
    let mut sources = Vec::new();
    for entry in fs::read_dir(&folder).with_context(|| format!("read {}", folder.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "proto") {
            sources.push(path);
        }
    }
    // Sort, so that the output does not depend on directory order.
    sources.sort();
    let descriptors = protox::compile(&sources, [&include]).context("compile the .proto files")?;

    let out = tempfile::tempdir().context("a folder for the generator's output")?;
    tonic_prost_build::configure()
        // Use `Bytes`, so that bodies are sliced from a frame without copying.
        .bytes(".")
        .codec_path("crate::codec::ReservingCodec")
        .emit_rerun_if_changed(false)
        .out_dir(out.path())
        .compile_fds(descriptors)
        .context("generate Rust")?;

    let code = fs::read_to_string(out.path().join("postroad.v1.rs"))?;
    let (messages, services) = split_messages_from_services(&code);
    Ok(vec![
        GeneratedFile {
            path: "proto/src/gen/postroad.v1.rs".into(),
            text: messages,
        },
        GeneratedFile {
            path: "crates/cluster/rpc/src/gen/postroad.v1.rs".into(),
            text: services,
        },
    ])
}

/// Splits generated code into the messages and tonic's client and server modules, so that the crate
/// `proto` builds without tonic. Both parts keep the first line, which marks them as generated.
fn split_messages_from_services(code: &str) -> (String, String) {
    let mut lines = code.split_inclusive('\n');
    let mut messages = lines.next().unwrap_or_default().to_owned();
    let mut services = messages.clone();
    let mut in_service = false;
    for line in lines {
        in_service |= line.starts_with("/// Generated ") && line.ends_with(" implementations.\n");
        if in_service {
            services.push_str(line);
            in_service = line != "}\n";
        } else {
            messages.push_str(line);
        }
    }
    (messages, services)
}

/// Generates the CRDs and the operator's RBAC rules.
fn generate_crds_and_rbac() -> Result<Vec<GeneratedFile>> {
    let folder = Path::new("charts/postroad");
    let mut files = vec![GeneratedFile {
        path: folder.join("cluster-role.yaml"),
        text: rbac::rules(),
    }];
    for crd in resource::crds() {
        let yaml = serde_saphyr::to_string(&crd).context("write a definition as YAML")?;
        // Helm would interpret double braces in a description as a template action.
        anyhow::ensure!(
            !yaml.contains("{{"),
            "{}: {{{{ in a text",
            crd.spec.names.kind
        );
        files.push(GeneratedFile {
            path: folder.join(format!("definitions/{}.yaml", crd.spec.names.plural)),
            text: yaml,
        });
    }
    Ok(files)
}
