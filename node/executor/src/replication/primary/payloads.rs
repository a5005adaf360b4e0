//! Decides how a client's `RESTORE` payload reaches replicas, which may be Redis or Valkey servers.
//!
//! Such a replica rejects a payload of an RDB version that it does not know. It then lacks the key,
//! and only its own log says so. Holdfast's encoding suits Redis 7.2 and Valkey, except for a hash
//! with field expiry, which they encode differently. Redis reports no version, so Redis 7.0 also
//! receives payloads of version 11, and rejects them.

use super::{ReplicaConn, Replicas, Stage};
use holdfast_rdb::{DumpCodec, RdbVersion};

/// The first Valkey release with field expiry, as in `REPLCONF version`. Redis reports no version.
const VALKEY_9: u32 = 9 << 16;

impl Replicas {
    /// Returns whether the restored value must be encoded again. Warns once of each replica that
    /// may still reject it.
    pub(crate) fn need_own_payload(&mut self, payload: &[u8]) -> bool {
        if !self.is_active() {
            return false;
        }
        let Some(format) = DumpCodec::field_expiry_format(payload) else {
            // The connected replicas do not show who reads the stream: another may resume from the
            // backlog, or follow one of them.
            return !DumpCodec::is_accepted_by(payload, RdbVersion::V11);
        };
        let connected = self.iter().filter(|it| !it.1.rdb_only);
        let oldest = connected.map(|it| it.1.version).min();
        // Redis's format stays unless there are replicas, and all of them read Valkey's.
        let sends_valkeys = format == RdbVersion::V80 || oldest >= Some(VALKEY_9);
        let is_fed = |it: &&mut ReplicaConn| it.stage != Stage::Handshake && !it.rdb_only;
        for replica in self.all.values_mut().filter(is_fed) {
            let is_readable = match sends_valkeys {
                true => replica.version >= VALKEY_9,
                false => replica.version == 0,
            };
            if !is_readable && !std::mem::replace(&mut replica.may_lack_keys, true) {
                tracing::warn!(
                    "The replica with port {} may reject the RESTORE of a hash with field expiry, \
                     and then lacks the key. If its log shows an error, resynchronize it fully",
                    replica.port
                );
            }
        }
        sends_valkeys && !DumpCodec::is_accepted_by(payload, RdbVersion::V80)
    }
}
