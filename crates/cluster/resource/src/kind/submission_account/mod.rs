//! SubmissionAccount: the credentials that an application sends mail with.

pub(crate) mod encode;

use serde::{Deserialize, Serialize};

use crate::kind::common::{ClusterRef, Condition, HourlyLimits};
#[cfg(feature = "kube")]
use crate::kind::rules;

/// An application that logs in to send mail, and what it may send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(kube::CustomResource, schemars::JsonSchema),
    kube(
        group = "postroad.dev",
        version = "v1alpha1",
        kind = "SubmissionAccount",
        namespaced,
        status = "SubmissionAccountStatus",
        derive = "PartialEq",
        shortname = "sacc",
        category = "postroad",
        doc = "The password, API keys or ServiceAccount that an application uses to log in to a RelayCluster, and the sender addresses that it may use.",
        printcolumn(name = "Username", type_ = "string", json_path = ".status.username"),
        printcolumn(name = "Senders", type_ = "string", json_path = ".spec.senders"),
        printcolumn(name = "State", type_ = "string", json_path = ".spec.state"),
        printcolumn(
            name = "Ready",
            type_ = "string",
            json_path = ".status.conditions[?(@.type=='Ready')].status"
        ),
        printcolumn(
            name = "Reason",
            type_ = "string",
            json_path = ".status.conditions[?(@.type=='Ready')].reason",
            priority = 1
        ),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
        validation = crate::schema::label_name_rule()
    ),
    schemars(extend("x-kubernetes-validations" = [
        rules::ONE_CREDENTIAL_SOURCE,
        rules::SENDERS_REQUIRED,
    ]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct SubmissionAccountSpec {
    /// The RelayCluster that this account belongs to.
    #[cfg_attr(
        feature = "kube",
        schemars(extend("x-kubernetes-validations" = [rules::CLUSTER_REF_IMMUTABLE]))
    )]
    pub cluster_ref: ClusterRef,
    /// Login name, case-insensitively unique in a cluster. The part after an `@` must be the
    /// namespace or one of its domains. Absent: `username` of the Secret, or else
    /// `<name>@<namespace>`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(min = 1, max = 254), regex(pattern = "^[^ \\t\\r\\n]+$"))
    )]
    pub username: Option<String>,
    /// The Secret, in the same namespace, with `password`, `apiKey` or both, and optionally
    /// `username`. `previousPassword` and `previousApiKey` stay valid while applications switch.
    /// Without Kubernetes: the directory `secrets/<secretName>` beside the resources, with files of
    /// these names.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::secret_name"))]
    pub secret_name: Option<String>,
    /// Password verifiers from `postroad account`, instead of a Secret. A verifier can check a
    /// password but does not contain it. List two during a password change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 2), inner(length(min = 1, max = 512))),
        schemars(extend("x-kubernetes-validations" = [rules::VERIFIER_FORMAT]))
    )]
    pub verifiers: Vec<String>,
    /// Hashes of API keys for the HTTP APIs, from `postroad account key`. They are valid in
    /// addition to the account's other credentials. A hash does not contain the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = encode::API_KEY_HASHES_MAX), inner(length(min = 1, max = 256))),
        schemars(extend("x-kubernetes-validations" = [rules::API_KEY_HASH_FORMAT]))
    )]
    pub api_key_hashes: Option<Vec<String>>,
    /// The ServiceAccount, of the same namespace, whose pods log in with their tokens for the
    /// audience `postroad`: there is no password then. Understood on Kubernetes only. A
    /// ServiceAccount has one account.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(
            length(min = 1, max = 253),
            regex(pattern = "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")
        )
    )]
    pub service_account_name: Option<String>,
    /// What the account may send from, in the envelope and in From: a domain (`shop.example`), all
    /// domains below one (`*.shop.example`), or one address (`ann@shop.example`, which stands for
    /// `ann+orders@shop.example` too). Each domain needs a RelayDomain of the same namespace with
    /// `outbound`.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 254)))
    )]
    pub senders: Vec<String>,
    /// Lets the account send with a From in a domain that no RelayDomain declares, as a contact
    /// form or a mailing list does. Sender then names one of `senders`, and the mail is signed only
    /// for that domain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub send_on_behalf: bool,
    /// Class of the account's mail, a DNS label. Absent: that of the RelayDomain of its first
    /// sender.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub class: Option<String>,
    /// Networks that the account logs in from, as CIDR; empty: from anywhere.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<32>")
    )]
    pub networks: Vec<String>,
    /// How much the account may send in an hour; each edge node has an equal share.
    #[serde(skip_serializing_if = "HourlyLimits::is_none")]
    pub limits: HourlyLimits,
    /// Whether the account may log in.
    pub state: AccountState,
    /// What the account may do through the HTTP API besides sending, if the EdgePool has
    /// `http.readAccess`. Absent: `Tenant`.
    #[serde(skip_serializing_if = "AccountAccess::is_unrestricted")]
    pub access: AccountAccess,
}

/// What an account may do through the HTTP API besides sending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum AccountAccess {
    /// Look up and cancel all mail of its namespace, and manage the namespace's suppression list.
    #[default]
    Tenant,
    /// Look up and cancel the mail that it has sent.
    OwnMail,
    /// Nothing.
    SendOnly,
}

impl AccountAccess {
    /// Returns true for the access that accounts of earlier releases have.
    pub fn is_unrestricted(&self) -> bool {
        *self == AccountAccess::Tenant
    }
}

/// Whether an account may log in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum AccountState {
    /// The account may log in.
    #[default]
    Active,
    /// The account may not log in. Mail that was already accepted is still delivered.
    Suspended,
}

/// Observed state of an account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct SubmissionAccountStatus {
    /// Most recently observed generation of the spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions: Ready, Accepted, Programmed.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::conditions"))]
    pub conditions: Vec<Condition>,
    /// Username that the application logs in with.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 254)))]
    pub username: Option<String>,
    /// Number of the relay's configuration revision in which the current spec of this account was
    /// sent to the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub programmed_revision: Option<i64>,
}
