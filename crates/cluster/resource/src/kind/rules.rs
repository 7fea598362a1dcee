//! CEL validation rules of the custom resources, which the API server evaluates.
//!
//! Each kind's `encode` module validates the resource again, because files do not pass through an
//! API server.

use serde::Serialize;

/// One entry of `x-kubernetes-validations`.
#[derive(Serialize)]
pub(crate) struct CelRule {
    /// The CEL expression, which must be true.
    rule: &'static str,
    /// The error message that the user sees if the expression is false.
    message: &'static str,
}

// CEL rule that forbids changing a resource's `clusterRef`.

pub(crate) const CLUSTER_REF_IMMUTABLE: CelRule = CelRule {
    rule: "self == oldSelf",
    message: "clusterRef is immutable; create a new resource instead",
};

pub(crate) const NETWORKS_ARE_CANONICAL_CIDR: CelRule = CelRule {
    rule: "self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) == cidr(n).masked())",
    message: "each network must be in CIDR notation with no host bits set, like 192.0.2.0/24 or \
         2001:db8::/32; /0 is not allowed",
};

// CEL rule that forbids setting both `smartHost` and `smartHosts` in a DeliveryPool.

pub(crate) const ONE_SMART_HOST_FIELD: CelRule = CelRule {
    rule: "!has(self.smartHost) || !has(self.smartHosts) || self.smartHosts.size() == 0",
    message: "smartHost and smartHosts are mutually exclusive; list all hosts in smartHosts",
};

pub(crate) const PROXY_URL_OR_SECRET: CelRule = CelRule {
    rule: "has(self.url) != has(self.secretName)",
    message: "exactly one of url and secretName must be set",
};

pub(crate) const PROXY_URL_WITHOUT_PASSWORD: CelRule = CelRule {
    rule: "!has(self.url) || self.url.matches('^http://[^@/ ]+/?$')",
    message: "url must have the form http://HOST:PORT; put a URL with a password in a Secret and set \
         secretName instead",
};

// CEL rule that forbids changing any field of a DkimKey except `revoked`.

pub(crate) const KEY_IMMUTABLE: CelRule = CelRule {
    rule: "self.domainRef == oldSelf.domainRef && self.domain == oldSelf.domain \
        && self.selector == oldSelf.selector && self.algorithm == oldSelf.algorithm \
        && self.secretName == oldSelf.secretName && self.source == oldSelf.source",
    message: "a DkimKey is immutable except for spec.revoked",
};

pub(crate) const REVOCATION_PERMANENT: CelRule = CelRule {
    rule: "!(has(oldSelf.revoked) && oldSelf.revoked) || (has(self.revoked) && self.revoked)",
    message: "revoking a key cannot be undone",
};

// CEL rule that requires each configured answer of an EdgePool's block list to be in 127.0.0.0/8.

pub(crate) const BLOCK_LIST_ANSWERS_LOOPBACK: CelRule = CelRule {
    rule: "self.all(a, a.startsWith('127.') && isIP(a))",
    message: "each answer must be an address in 127.0.0.0/8, like 127.0.0.2",
};

pub(crate) const LISTENERS_REQUIRED: CelRule = CelRule {
    rule: "has(self.listeners) && self.listeners.size() > 0",
    message: "at least one listener is required, like {name: smtp, protocol: SMTP, port: 25}",
};

pub(crate) const UNIQUE_PORTS: CelRule = CelRule {
    rule: "!has(self.listeners) || self.listeners.all(a, self.listeners.exists_one(b, a.port == \
        b.port))",
    message: "each listener must have a unique port",
};

pub(crate) const UNIQUE_CONTAINER_PORTS: CelRule = CelRule {
    rule: "!has(self.listeners) || self.listeners.all(a, self.listeners.exists_one(b, \
        (has(a.containerPort) ? a.containerPort : (a.port < 1024 ? a.port + 2500 : a.port)) == \
        (has(b.containerPort) ? b.containerPort : (b.port < 1024 ? b.port + 2500 : b.port))))",
    message: "two listeners have the same container port (by default `port`, or `port` + 2500 for \
         ports below 1024); set a different containerPort on one of them",
};

pub(crate) const SAME_STARTTLS_MODE: CelRule = CelRule {
    rule: "!has(self.listeners) || self.listeners.all(a, a.protocol == 'Submissions' \
        || a.protocol == 'HTTP' || self.listeners.all(b, b.protocol == 'Submissions' \
        || b.protocol == 'HTTP' || (has(a.tls) \
        && has(a.tls.mode) ? a.tls.mode : 'Optional') == (has(b.tls) \
        && has(b.tls.mode) ? b.tls.mode : 'Optional')))",
    message: "all STARTTLS listeners of a pool must have the same tls.mode; use one mode, or create \
         another EdgePool",
};

pub(crate) const TLS_NEEDS_CERTIFICATE: CelRule = CelRule {
    rule: "!has(self.listeners) || self.listeners.all(a, a.protocol != 'Submissions' \
        && !(has(a.tls) && has(a.tls.mode) && a.tls.mode == 'Required')) \
        || self.listeners.exists(a, has(a.tls) && (has(a.tls.issuerRef) \
        || (has(a.tls.secretNames) && a.tls.secretNames.size() > 0)))",
    message: "a listener that requires TLS needs a certificate; set tls.secretNames or tls.issuerRef",
};

pub(crate) const LOAD_BALANCER_FIELDS_NEED_TYPE: CelRule = CelRule {
    rule: "self.service.type == 'LoadBalancer' || (!has(self.service.loadBalancerClass) \
        && self.service.loadBalancerSourceRanges.size() == 0)",
    message: "loadBalancerClass and loadBalancerSourceRanges require `type: LoadBalancer`",
};

pub(crate) const PROXY_PROTOCOL_NEEDS_NETWORKS: CelRule = CelRule {
    rule: "!has(self.clientAddress) || self.clientAddress != 'ProxyProtocol' \
        || (has(self.proxyProtocol) && has(self.proxyProtocol.trustedNetworks) \
        && self.proxyProtocol.trustedNetworks.size() > 0)",
    message: "`clientAddress: ProxyProtocol` requires proxyProtocol.trustedNetworks; set it to the \
         networks of your proxies",
};

pub(crate) const UNIQUE_MILTER_NAMES: CelRule = CelRule {
    rule: "self.all(a, self.exists_one(b, a.name == b.name))",
    message: "each milter must have a unique name",
};

pub(crate) const IMPLICIT_TLS_IFF_SUBMISSIONS: CelRule = CelRule {
    rule: "self.protocol == 'HTTP' || !has(self.tls) || !has(self.tls.mode) \
        || (self.tls.mode == 'Implicit') == (self.protocol == 'Submissions')",
    message: "tls.mode must be Implicit for protocol Submissions, and Implicit is not allowed for \
         protocols SMTP and Submission",
};

pub(crate) const HTTP_TLS_MODE: CelRule = CelRule {
    rule: "self.protocol != 'HTTP' || !has(self.tls) || !has(self.tls.mode) \
        || self.tls.mode == 'Implicit' || self.tls.mode == 'Disabled'",
    message: "HTTP has no STARTTLS; set tls.mode to Implicit for HTTPS, or to Disabled for plain HTTP",
};

pub(crate) const HTTP_REQUIRES_AUTH: CelRule = CelRule {
    rule: "self.protocol != 'HTTP' || !has(self.auth) || self.auth == 'Required'",
    message: "an HTTP listener always requires an API key or token; remove `auth`",
};

pub(crate) const CONTAINER_PORT_REQUIRED: CelRule = CelRule {
    rule: "has(self.containerPort) || self.port >= 1024 || self.port + 2500 <= 65535",
    message: "containerPort is required, because no default can be derived from this listener's \
     port",
};

pub(crate) const ADMIN_PORT_RESERVED: CelRule = CelRule {
    rule: "self.name != 'admin' && (has(self.containerPort) ? self.containerPort : (self.port < \
        1024 ? self.port + 2500 : self.port)) != 9090",
    message: "the listener name admin and container port 9090 are reserved for health checks and \
         metrics",
};

pub(crate) const SOURCE_IS_NETWORK_OR_PODS: CelRule = CelRule {
    rule: "has(self.network) ? !has(self.__namespace__) && !has(self.podLabels) \
        : has(self.__namespace__)",
    message: "set either network, or namespace with optional podLabels",
};

pub(crate) const MESSAGE_SIZE_RANGE: CelRule = CelRule {
    rule: "isQuantity(self) && quantity(self).compareTo(quantity('64Ki')) >= 0 \
        && quantity(self).compareTo(quantity('128Mi')) <= 0",
    message: "messageSize must be a quantity from 64Ki to 128Mi",
};

// CEL rule that requires a QueuePool to have at least `replicationFactor` nodes.

pub(crate) const REPLICAS_COVER_REPLICATION: CelRule = CelRule {
    rule: "self.replicas >= self.replicationFactor",
    message: "replicas must be at least replicationFactor",
};

pub(crate) const REPLICATION_FACTOR_VALUES: CelRule = CelRule {
    rule: "self in [1, 3, 5]",
    message: "replicationFactor must be 1, 3 or 5",
};

pub(crate) const SHARDS_POWER_OF_TWO: CelRule = CelRule {
    rule: "self in [1, 2, 4, 8, 16, 32, 64, 128, 256]",
    message: "shards must be a power of two from 1 to 256",
};

pub(crate) const SHARDS_IMMUTABLE: CelRule = CelRule {
    rule: "self == oldSelf",
    message: "shards is immutable, because a message's ID determines its shard",
};

pub(crate) const REPLACE_AFTER_MIN: CelRule = CelRule {
    rule: "self == 0 || self >= 60",
    message: "replaceAfterSeconds must be at least 60, or 0 to never replace a node",
};

pub(crate) const STORAGE_CLASS_IMMUTABLE: CelRule = CelRule {
    rule: "has(self.storageClassName) == has(oldSelf.storageClassName) \
        && (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)",
    message: "storageClassName is immutable; create a new QueuePool instead",
};

pub(crate) const MAX_SIZE_AT_LEAST_SIZE: CelRule = CelRule {
    rule: "!has(self.maxSize) || !isQuantity(self.size) || isQuantity(self.maxSize) \
        && quantity(self.maxSize).compareTo(quantity(self.size)) >= 0",
    message: "maxSize must be a quantity that is at least size",
};

pub(crate) const MAX_REPLICAS_AT_LEAST_MIN: CelRule = CelRule {
    rule: "self.maxReplicas >= self.minReplicas",
    message: "maxReplicas must be at least minReplicas, which is 2 by default",
};

/// Makes `kubectl scale` fail on an autoscaled pool, where it would have no effect. A change to the
/// default of 2 is allowed, because that is what removing `replicas` from a manifest does.
pub(crate) const NO_MANUAL_SCALING_WHILE_AUTOSCALED: CelRule = CelRule {
    rule: "!has(self.autoscaling) || !has(oldSelf.autoscaling) \
        || self.replicas == oldSelf.replicas || self.replicas == 2",
    message: "replicas has no effect while autoscaling is set; change autoscaling.minReplicas and \
        maxReplicas instead, or remove autoscaling",
};

pub(crate) const VOLUME_SIZE_MIN: CelRule = CelRule {
    rule: "isQuantity(self) && quantity(self).compareTo(quantity('2Gi')) >= 0",
    message: "size must be a quantity of at least 2Gi",
};

// CEL rule that requires the start of a RelayCluster's maintenance window to be a time of day.

pub(crate) const WINDOW_START_FORMAT: CelRule = CelRule {
    rule: "self.matches('^([01]?[0-9]|2[0-3]):[0-5][0-9]$')",
    message: "start must be a time of day from 00:00 to 23:59",
};

pub(crate) const CA_OUTLIVES_LEAVES: CelRule = CelRule {
    rule: "self.caDays >= 4 * self.leafDays",
    message: "caDays must be at least 4 times leafDays; increase caDays or decrease leafDays",
};

pub(crate) const SELECTOR_IFF_FROM_SELECTOR: CelRule = CelRule {
    rule: "(self.from == 'Selector') == has(self.selector)",
    message: "selector is required with `from: Selector` and not allowed otherwise",
};

pub(crate) const RETRY_MAX_AT_LEAST_FIRST: CelRule = CelRule {
    rule: "self.maxSeconds >= self.firstSeconds",
    message: "maxSeconds must be at least firstSeconds",
};

pub(crate) const DELAY_NOTICE_BEFORE_GIVE_UP: CelRule = CelRule {
    rule: "self.delayNoticeAfterHours <= self.giveUpAfterHours",
    message: "delayNoticeAfterHours must be at most giveUpAfterHours; 0 disables delay notifications",
};

pub(crate) const FINAL_ACTION_NEEDS_PATTERN: CelRule = CelRule {
    rule: "(self.action != 'Return' && self.action != 'Suppress') || (has(self.codes) \
        && self.codes.size() > 0) || (has(self.enhanced) && self.enhanced.size() > 0) \
        || (has(self.text) && self.text.size() > 0)",
    message: "actions Return and Suppress require `codes`, `enhanced` or `text`; otherwise all \
         deferred mail would bounce",
};

pub(crate) const PAUSE_NEEDS_PAUSING_ACTION: CelRule = CelRule {
    rule: "!has(self.pauseSeconds) || self.action == 'SlowDown' || self.action == 'PauseProvider' \
        || self.action == 'PauseSender'",
    message: "pauseSeconds is allowed only with the actions SlowDown, PauseProvider and PauseSender",
};

// CEL rule that requires a RelayDomain to set `inbound`, `outbound` or both.

pub(crate) const INBOUND_OR_OUTBOUND: CelRule = CelRule {
    rule: "has(self.inbound) || has(self.outbound)",
    message: "inbound or outbound is required: set `inbound: {}` to accept mail to the domain, or \
         `outbound` to accept mail from it",
};

pub(crate) const EVERY_DOMAIN_OUTBOUND_ONLY: CelRule = CelRule {
    rule: "self.domain != '*' || !has(self.inbound)",
    message: "domain `*` is allowed only for outbound mail, because accepting inbound mail for every \
         domain would create an open relay; specify your domains instead",
};

pub(crate) const EVERY_DOMAIN_UNSIGNED: CelRule = CelRule {
    rule: "self.domain != '*' || !has(self.outbound) || self.outbound.dkim.mode != 'Imported'",
    message: "DKIM keys cannot be imported for domain `*`; create a RelayDomain for each domain that \
         has keys",
};

pub(crate) const DOMAIN_IMMUTABLE: CelRule = CelRule {
    rule: "self == oldSelf",
    message: "domain is immutable; create a new RelayDomain instead",
};

pub(crate) const LIST_NEEDS_LIST_MODE: CelRule = CelRule {
    rule: "self.mode == 'List' || self.list.size() == 0",
    message: "`list` is required with `mode: List` and not allowed with other modes",
};

pub(crate) const LIST_MODE_NEEDS_RECIPIENTS: CelRule = CelRule {
    rule: "has(self.aliases) || !has(self.inbound) || self.inbound.recipients.mode != 'List' \
        || self.inbound.recipients.list.size() > 0",
    message: "`list` is required with `mode: List`, unless the domain has aliases",
};

pub(crate) const DEFAULT_DOMAIN_NOT_WILDCARD: CelRule = CelRule {
    rule: "!self.domain.startsWith('*') || !has(self.outbound) \
        || !has(self.outbound.defaultDomain) || !self.outbound.defaultDomain",
    message: "a wildcard cannot complete an address; set defaultDomain on the RelayDomain of one \
         domain",
};

pub(crate) const ALIAS_FILE_IN_SECRET: CelRule = CelRule {
    rule: "has(self.secretName) && !has(self.path)",
    message: "secretName is required, and path is not supported on Kubernetes; put the file in the \
         key `aliases` of a Secret",
};

pub(crate) const HEADER_VALUE_UNLESS_REMOVE: CelRule = CelRule {
    rule: "has(self.value) != (self.action == 'Remove')",
    message: "`value` is required with Add and Replace, and not allowed with Remove",
};

pub(crate) const HEADER_CONTAINS_NOT_WITH_ADD: CelRule = CelRule {
    rule: "self.action != 'Add' || !has(self.contains)",
    message: "`contains` is not allowed with Add; remove it, or use Replace",
};

pub(crate) const HOST_OR_SERVICE: CelRule = CelRule {
    rule: "has(self.host) != has(self.serviceRef)",
    message: "exactly one of host and serviceRef must be set",
};

pub(crate) const LMTP_NEEDS_PORT: CelRule = CelRule {
    rule: "self.protocol != 'LMTP' || self.port != 25",
    message: "LMTP requires a port other than 25; specify the server's LMTP port, like `port: 24`",
};

pub(crate) const TARGET_CA_NEEDS_TLS: CelRule = CelRule {
    rule: "!has(self.caSecretName) || self.tls == 'Required'",
    message: "caSecretName requires `tls: Required`",
};

pub(crate) const NO_TENANT_WORKLOAD_IDENTITY: CelRule = CelRule {
    rule: "self.all(h, !has(h.auth) || !has(h.auth.oauth) || !has(h.auth.oauth.credential) \
        || h.auth.oauth.credential != 'WorkloadIdentity')",
    message: "WorkloadIdentity is allowed only in a DeliveryPool",
};

pub(crate) const KEYS_IFF_IMPORTED: CelRule = CelRule {
    rule: "(self.mode == 'Imported') == (self.keys.size() > 0)",
    message: "`keys` is required with `mode: Imported` and not allowed with other modes",
};

pub(crate) const ROTATE_AFTER_MIN: CelRule = CelRule {
    rule: "self == 0 || self >= 7",
    message: "rotateAfterDays must be at least 7, or 0 to disable rotation",
};

// CEL rule that allows a smart host login only over TLS with a verified certificate.

pub(crate) const LOGIN_NEEDS_VERIFIED_TLS: CelRule = CelRule {
    rule: "!has(self.auth) || !has(self.tls) || self.tls == 'Required' || self.tls == 'Implicit'",
    message: "auth requires `tls: Required` or `tls: Implicit`, so that credentials are sent only to a \
         server with a verified certificate",
};

pub(crate) const SMART_HOST_CA_NEEDS_TLS: CelRule = CelRule {
    rule: "!has(self.caSecretName) || (has(self.tls) ? self.tls == 'Required' \
        || self.tls == 'Implicit' : has(self.auth))",
    message: "caSecretName requires `tls: Required` or `tls: Implicit`",
};

pub(crate) const SECRET_OR_CLIENT_CERTIFICATE: CelRule = CelRule {
    rule: "has(self.oauth) && has(self.oauth.credential) \
        && self.oauth.credential == 'WorkloadIdentity' \
        || has(self.secretName) != has(self.clientCertificate)",
    message: "exactly one of secretName and clientCertificate must be set",
};

pub(crate) const CLIENT_CERTIFICATE_EXCLUDES_LOGIN: CelRule = CelRule {
    rule: "!has(self.clientCertificate) || !has(self.username) && !has(self.oauth)",
    message: "username and oauth cannot be combined with clientCertificate; remove them, or log in \
         with secretName instead",
};

pub(crate) const WORKLOAD_IDENTITY_FIELDS: CelRule = CelRule {
    rule: "!has(self.oauth) || !has(self.oauth.credential) \
        || self.oauth.credential != 'WorkloadIdentity' || has(self.username) \
        && !has(self.secretName)",
    message: "WorkloadIdentity requires username and cannot be combined with secretName",
};

pub(crate) const MECHANISM_MATCHES_CREDENTIAL: CelRule = CelRule {
    rule: "!has(self.mechanism) || !has(self.clientCertificate) \
        && has(self.oauth) == (self.mechanism == 'XOAUTH2' || self.mechanism == 'OAUTHBEARER')",
    message: "mechanisms XOAUTH2 and OAUTHBEARER require oauth, and all other mechanisms require a \
         password",
};

// CEL rule that requires a SubmissionAccount to set exactly one of `secretName`,
// `serviceAccountName` and `verifiers`. An account with `apiKeyHashes` may set none.

pub(crate) const ONE_CREDENTIAL_SOURCE: CelRule = CelRule {
    rule: "[has(self.secretName), has(self.serviceAccountName), has(self.verifiers) \
        && self.verifiers.size() > 0].exists_one(one, one) || has(self.apiKeyHashes) \
        && !has(self.secretName) && !has(self.serviceAccountName) \
        && (!has(self.verifiers) || self.verifiers.size() == 0)",
    message: "exactly one of secretName (the Secret with the password or API key), \
         serviceAccountName and verifiers must be set, unless the account has only apiKeyHashes",
};

pub(crate) const SENDERS_REQUIRED: CelRule = CelRule {
    rule: "has(self.senders) && self.senders.size() > 0",
    message: "senders is required; list the domains or addresses that the account may send from",
};

pub(crate) const VERIFIER_FORMAT: CelRule = CelRule {
    rule: "self.all(v, v.startsWith('SCRAM-SHA-256$'))",
    message: "each verifier must be a password hash starting with SCRAM-SHA-256$, not the password \
         itself; generate one with `postroad account`",
};

pub(crate) const API_KEY_HASH_FORMAT: CelRule = CelRule {
    rule: "self.all(h, h.startsWith('API-KEY-1$'))",
    message: "each entry must be a hash starting with API-KEY-1$, not the API key itself; generate \
         one with `postroad account key`",
};
