//! An OCI image layout (image-spec 1.1) in a tar archive, with one layer for each architecture.
//!
//! Layers are not compressed: registries and runtimes accept them, and loading is quicker.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::arch::Arch;
use crate::archive;
use crate::file::{InMemoryFile, sha256};

/// A UID and GID unused on hosts. Kubernetes' `runAsNonRoot` requires a numeric user.
const CONTAINER_UID_GID: &str = "65532:65532";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// An image. The first executable file of a platform is its entry point.
pub struct Image {
    /// The image name with its tag, like `localhost/postroad:dev`.
    pub name: String,
    pub platforms: Vec<(Arch, Vec<InMemoryFile>)>,
    pub labels: Value,
}

impl Image {
    /// Returns the archive and the image's digest. With several platforms, that is the digest of
    /// the index that lists them.
    pub fn to_archive_and_digest(&self, created: &str) -> Result<(Vec<u8>, String)> {
        let tag = parse_image_tag(&self.name)?;
        let mut layout = Layout::default();
        let mut manifests = Vec::new();
        for (arch, files) in &self.platforms {
            let entrypoint = files.iter().find(|file| file.executable);
            let layer = archive::tar(files)?;
            let layer = layout.add_blob("application/vnd.oci.image.layer.v1.tar", layer);
            let config = json!({
                "architecture": arch.to_string(),
                "created": created,
                "os": "linux",
                "config": {
                    "Entrypoint": entrypoint.map(|file| [&file.path]), "Labels": self.labels,
                    "Env": ["PATH=/bin"], "User": CONTAINER_UID_GID, "WorkingDir": "/",
                },
                "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
            });
            let config = layout.add_json_blob("application/vnd.oci.image.config.v1+json", &config);
            let manifest = json!({
                "schemaVersion": 2, "mediaType": MANIFEST_MEDIA_TYPE, "config": config, "layers": [layer],
            });
            let mut manifest = layout.add_json_blob(MANIFEST_MEDIA_TYPE, &manifest);
            manifest["platform"] = json!({"architecture": arch.to_string(), "os": "linux"});
            manifests.push(manifest);
        }
        let mut top = match &manifests[..] {
            [only] => only.clone(),
            all => layout.add_json_blob(INDEX_MEDIA_TYPE, &image_index_json(all)),
        };
        let digest = top["digest"].as_str().unwrap_or_default().to_owned();
        top["annotations"] = json!({
            // containerd reads the full name from `io.containerd.image.name`. Other tools read the
            // tag from `org.opencontainers.image.ref.name`.
            "io.containerd.image.name": self.name,
            "org.opencontainers.image.ref.name": tag,
        });
        let mut files = layout.0;
        files.push(InMemoryFile::non_executable(
            "oci-layout",
            r#"{"imageLayoutVersion":"1.0.0"}"#,
        ));
        files.push(InMemoryFile::non_executable(
            "index.json",
            image_index_json(&[top]).to_string(),
        ));
        Ok((archive::tar(&files)?, digest))
    }
}

/// The tag of an image's name.
pub fn parse_image_tag(name: &str) -> Result<&str> {
    name.rsplit_once(':')
        .map(|(_, tag)| tag)
        // A colon before a slash belongs to the registry's port.
        .filter(|tag| !tag.contains('/'))
        .with_context(|| format!("{name}: the name has no tag; write it like {name}:dev"))
}

fn image_index_json(manifests: &[Value]) -> Value {
    json!({"schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": manifests})
}

#[derive(Default)]
struct Layout(Vec<InMemoryFile>);

impl Layout {
    /// Adds content under its digest and returns its descriptor.
    fn add_blob(&mut self, kind: &str, content: Vec<u8>) -> Value {
        let (hex, size) = (sha256(&content), content.len());
        self.0.push(InMemoryFile::non_executable(
            &format!("blobs/sha256/{hex}"),
            content,
        ));
        json!({"mediaType": kind, "digest": format!("sha256:{hex}"), "size": size})
    }

    fn add_json_blob(&mut self, kind: &str, document: &Value) -> Value {
        self.add_blob(kind, document.to_string().into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use super::*;

    const CREATION_TIME: &str = "1970-01-01T00:00:00Z";

    fn unpack(archive: &[u8], into: &Path) {
        let tar = into.with_extension("tar");
        std::fs::write(&tar, archive).expect("a directory of its own");
        std::fs::create_dir(into).expect("a directory of its own");
        let status = Command::new("tar")
            .arg("-xf")
            .arg(&tar)
            .arg("-C")
            .arg(into)
            .status();
        assert!(status.expect("tar runs").success());
    }

    #[test]
    fn image_has_files_per_architecture_and_valid_digests() {
        for architectures in [&[Arch::Arm64][..], &[Arch::Amd64, Arch::Arm64]] {
            let place = tempfile::tempdir().unwrap();
            let platform = |arch: &Arch| {
                let mut program =
                    InMemoryFile::non_executable("/usr/bin/program", arch.to_string());
                program.executable = true;
                (*arch, vec![program])
            };
            let image = Image {
                name: "localhost/a:1".into(),
                platforms: architectures.iter().map(platform).collect(),
                labels: json!({}),
            };
            let (archive, digest) = image.to_archive_and_digest(CREATION_TIME).unwrap();
            let layout = place.path().join("layout");
            unpack(&archive, &layout);

            let read = |name: &str| std::fs::read(layout.join(name)).unwrap();
            let follow = |descriptor: &Value| {
                let digest = descriptor["digest"].as_str().unwrap();
                let content = read(&format!("blobs/{}", digest.replace(':', "/")));
                assert_eq!(descriptor["size"], content.len());
                assert_eq!(digest, format!("sha256:{}", sha256(&content)));
                content
            };
            let json = |content: &[u8]| serde_json::from_slice::<Value>(content).unwrap();
            let mut index = json(&read("index.json"));
            assert_eq!(index["manifests"][0]["digest"], digest);
            if architectures.len() > 1 {
                index = json(&follow(&index["manifests"][0]));
            }
            for (number, arch) in architectures.iter().map(Arch::to_string).enumerate() {
                let descriptor = &index["manifests"][number];
                assert_eq!(descriptor["platform"]["architecture"], arch);
                let manifest = json(&follow(descriptor));
                let config = json(&follow(&manifest["config"]));
                assert_eq!(config["architecture"], arch);
                assert_eq!(config["config"]["Entrypoint"], json!(["/usr/bin/program"]));
                assert_eq!(config["config"]["User"], CONTAINER_UID_GID);
                let root = place.path().join(&arch);
                unpack(&follow(&manifest["layers"][0]), &root);
                let program = std::fs::read_to_string(root.join("usr/bin/program"));
                assert_eq!(program.unwrap(), arch);
            }
        }
    }

    #[test]
    fn a_name_without_a_tag_is_refused() {
        for name in ["postroad", "localhost:5000/postroad"] {
            let error = parse_image_tag(name).unwrap_err();
            assert!(error.to_string().contains("postroad:dev"), "{error}");
        }
    }
}
