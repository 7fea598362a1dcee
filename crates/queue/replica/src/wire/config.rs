//! Protobuf conversion of config documents for log entries, rows and RPCs.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use prost::Message as _;
use proto::v1;
use queue::config::{ConfigPut, ConfigWriterState, Document, DocumentAudience, StoredDocument};

use super::log::WireError;

// The limits that clients observe must match the queue's.
const _: () = {
    assert!(proto::limits::PUT_DOCUMENTS_MAX == queue::config::PUT_DOCUMENTS_MAX);
    assert!(proto::limits::PUT_OCTETS_MAX == queue::config::PUT_OCTETS_MAX);
    // The digest, generation and framing take less than 64 bytes per document.
    let framing = queue::config::PUT_DOCUMENTS_MAX * 64 + 512;
    assert!(queue::config::PUT_OCTETS_MAX + framing <= super::log::CONTEXT_BYTES_MAX);
};

/// Converts a config write to its protobuf command.
pub fn put_to_wire(put: &ConfigPut) -> v1::PutConfigCommand {
    v1::PutConfigCommand {
        writer: put.writer.to_string(),
        expected: put.expected_revision,
        upserts: put.upserts.iter().map(document_to_wire).collect(),
        deletes: put.deletes.iter().map(|key| key.to_string()).collect(),
        complete: put.complete,
        since: put.since,
        digest: Bytes::copy_from_slice(&put.digest),
    }
}

/// The reverse of [`put_to_wire`].
///
/// # Errors
/// [`WireError::Field`].
pub fn put_from_wire(wire: v1::PutConfigCommand) -> Result<ConfigPut, WireError> {
    let upserts = wire.upserts.into_iter().map(document_from_wire);
    Ok(ConfigPut {
        writer: wire.writer.into(),
        expected_revision: wire.expected,
        upserts: upserts.collect::<Result<_, _>>()?,
        deletes: wire.deletes.into_iter().map(Arc::from).collect(),
        complete: wire.complete,
        since: wire.since,
        digest: to_array_32("digest", &wire.digest)?,
    })
}

/// Converts a client's config write request, computing its digest and verifying each document's
/// SHA-256.
///
/// # Errors
/// [`WireError::Field`].
pub fn put_from_request(mut wire: v1::PutConfigCommand) -> Result<ConfigPut, WireError> {
    wire.digest = Bytes::new();
    wire.digest = Bytes::copy_from_slice(&sha256(&wire.encode_to_vec()));
    let put = put_from_wire(wire)?;
    for document in &put.upserts {
        if sha256(&document.body) != document.sha256 {
            return Err(WireError::Field {
                field: "sha256",
                problem: format!("does not match the content of {}", document.key),
            });
        }
    }
    Ok(put)
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, bytes).as_ref());
    out
}

/// Converts a document to protobuf.
pub fn document_to_wire(document: &Document) -> v1::ConfigDocument {
    v1::ConfigDocument {
        key: document.key.to_string(),
        generation: document.generation,
        audience: audience_to_wire(document.audience).into(),
        sha256: Bytes::copy_from_slice(&document.sha256),
        body: document.body.clone(),
    }
}

fn document_from_wire(wire: v1::ConfigDocument) -> Result<Document, WireError> {
    let audience = match wire.audience() {
        v1::ConfigAudience::All => DocumentAudience::All,
        v1::ConfigAudience::Edge => DocumentAudience::Edge,
        v1::ConfigAudience::Delivery => DocumentAudience::Delivery,
        v1::ConfigAudience::Queue => DocumentAudience::Queue,
        v1::ConfigAudience::Unspecified => {
            return Err(WireError::Field {
                field: "audience",
                problem: format!("unknown value in {}", wire.key),
            });
        }
    };
    Ok(Document {
        key: wire.key.into(),
        generation: wire.generation,
        audience,
        sha256: to_array_32("sha256", &wire.sha256)?,
        // Copy the body, since a slice would keep the whole network frame alive.
        body: Bytes::copy_from_slice(&wire.body),
    })
}

/// Converts a config document's audience (the node roles that receive it) to protobuf.
pub fn audience_to_wire(audience: DocumentAudience) -> v1::ConfigAudience {
    match audience {
        DocumentAudience::All => v1::ConfigAudience::All,
        DocumentAudience::Edge => v1::ConfigAudience::Edge,
        DocumentAudience::Delivery => v1::ConfigAudience::Delivery,
        DocumentAudience::Queue => v1::ConfigAudience::Queue,
    }
}

/// Encodes a stored document as a row.
pub fn stored_document_to_bytes(stored: &StoredDocument) -> Vec<u8> {
    let row = v1::ConfigRow {
        document: Some(document_to_wire(&stored.document)),
        writer: stored.writer.to_string(),
        revision: stored.revision,
        named: stored.last_listed,
    };
    row.encode_to_vec()
}

/// The reverse of [`stored_document_to_bytes`].
///
/// # Errors
/// The row is damaged.
pub fn stored_document_from_bytes(bytes: &[u8]) -> Result<StoredDocument, WireError> {
    let row = v1::ConfigRow::decode(bytes)?;
    Ok(StoredDocument {
        document: document_from_wire(row.document.unwrap_or_default())?,
        writer: row.writer.into(),
        revision: row.revision,
        last_listed: row.named,
    })
}

/// Encodes a config writer as a row.
pub fn writer_to_bytes(writer: &ConfigWriterState) -> Vec<u8> {
    let row = v1::ConfigWriterRow {
        revision: writer.revision,
        expected: writer.expected_revision,
        digest: Bytes::copy_from_slice(&writer.digest),
    };
    row.encode_to_vec()
}

/// The reverse of [`writer_to_bytes`].
///
/// # Errors
/// The row is damaged.
pub fn writer_from_bytes(bytes: &[u8]) -> Result<ConfigWriterState, WireError> {
    let row = v1::ConfigWriterRow::decode(bytes)?;
    Ok(ConfigWriterState {
        revision: row.revision,
        expected_revision: row.expected,
        digest: to_array_32("digest", &row.digest)?,
    })
}

fn to_array_32(field: &'static str, bytes: &[u8]) -> Result<[u8; 32], WireError> {
    let problem = || WireError::Field {
        field,
        problem: format!("expected 32 bytes, got {}", bytes.len()),
    };
    bytes.try_into().map_err(|_| problem())
}

#[cfg(test)]
mod tests {
    use super::*;
    use queue::control::ControlCommand;

    fn sample_config_put() -> ConfigPut {
        let body = Bytes::from_static(b"body");
        let document = Document {
            key: "Kind/a/b".into(),
            generation: 7,
            audience: DocumentAudience::Delivery,
            sha256: sha256(&body),
            body,
        };
        ConfigPut {
            writer: "w".into(),
            expected_revision: 3,
            upserts: vec![document],
            deletes: vec!["Kind/a/c".into()],
            complete: true,
            since: 2,
            digest: [9; 32],
        }
    }

    #[test]
    fn entries_and_rows_round_trip() {
        let command = ControlCommand::PutConfig(sample_config_put().into());
        let entry = crate::wire::control::encode(&command, 5);
        assert_eq!(crate::wire::control::decode(&entry, 3).unwrap(), command);
        assert!(crate::wire::control::decode(&entry, 2).is_err());
        let stored = StoredDocument {
            document: sample_config_put().upserts.remove(0),
            writer: "w".into(),
            revision: 4,
            last_listed: 5,
        };
        assert_eq!(
            stored_document_from_bytes(&stored_document_to_bytes(&stored)).unwrap(),
            stored
        );
        let writer = ConfigWriterState {
            revision: 1,
            expected_revision: 2,
            digest: [3; 32],
        };
        assert_eq!(
            writer_from_bytes(&writer_to_bytes(&writer)).unwrap(),
            writer
        );
    }

    #[test]
    fn request_digest_is_computed_and_body_hash_verified() {
        let asked = put_from_request(put_to_wire(&sample_config_put())).unwrap();
        assert_ne!(
            asked.digest,
            sample_config_put().digest,
            "whoever asks does not choose it"
        );
        assert_eq!(
            put_from_request(put_to_wire(&sample_config_put())).unwrap(),
            asked
        );
        let mut other = sample_config_put();
        other.deletes.clear();
        assert_ne!(
            put_from_request(put_to_wire(&other)).unwrap().digest,
            asked.digest
        );
        let mut wrong = put_to_wire(&sample_config_put());
        wrong.upserts[0].body = Bytes::from_static(b"other");
        let error = put_from_request(wrong).unwrap_err().to_string();
        assert!(error.contains("Kind/a/b"), "{error}");
    }
}
