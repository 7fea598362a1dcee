//! Size limits and timeouts of the milter protocol.

use std::time::Duration;

/// Total timeout of all milters for one SMTP command or for the content, even if they report
/// progress. A client waits five minutes for the reply to a command, and ten for the reply to the
/// content (RFC 5321 4.5.3.2), of which writing to the queue needs a part.
pub const CHAIN_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// Maximum connections to one milter that wait for their clients. libmilter needs a thread and a
/// file descriptor for each, and often has only 1,024 descriptors for all edge nodes.
pub const IDLE_CONNECTIONS_MAX: usize = 256;

/// Maximum idle time of a connection that is used again. Load balancers and NAT gateways silently
/// drop connections after as little as four minutes, which would look like a milter that times out.
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(3 * 60);

/// Maximum envelope changes by one milter. Enough to replace the sender and every recipient.
pub const ENVELOPE_CHANGES_MAX: usize = 2 * message::limits::RECIPIENTS_PER_MESSAGE_MAX + 1;

/// Maximum body bytes per packet to a milter: libmilter's limit unless more is negotiated.
pub const BODY_PACKET_BYTES_MAX: usize = 65_535;

/// Maximum bytes of a header field sent to a milter, including its name and line endings. libmilter
/// disconnects on larger packets, which would let any sender make a filter fail. Truncating would
/// hide content from the filter.
pub const FIELD_BYTES_MAX: usize = BODY_PACKET_BYTES_MAX;

/// Maximum bytes of a packet from a milter, the most that libmilter can be configured to send. A
/// replacement body is limited by the message size instead, because rspamd sends it in one packet.
pub const PACKET_BYTES_MAX: usize = 1024 * 1024;

/// Maximum total bytes of one milter's header change packets. Enough to delete or replace every
/// field of the largest header.
pub const HEADER_CHANGES_BYTES_MAX: usize = 4 * message::limits::HEADER_BYTES_MAX;

/// Maximum bytes that one milter may add to the header. A spam report or a set of signatures has a
/// few thousand.
pub const HEADER_GROWTH_BYTES_MAX: usize = 64 * 1024;

/// Maximum lines of a milter's custom reply passed to the client, matching libmilter's limit.
pub const REPLY_LINES_MAX: usize = 32;

/// Maximum bytes kept of a quarantine reason: one log line.
pub const REASON_BYTES_MAX: usize = 256;
