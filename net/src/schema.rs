//! Conversions between plain types and the generated ones, where the names in the schema determine them.

use crate::frame::FrameKind;
use crate::generated::{client, frame, peer};
use crate::peer::Purpose;
use crate::protocol::{DecodeError, MemberProgress, MemberRole, ReadConsistency, WriteConsistency};
use flatbuffers::{UnionWIPOffset, WIPOffset};

/// The value of a union: its tag, and its table.
pub(crate) type Tagged<Tag> = (Tag, WIPOffset<UnionWIPOffset>);

/// Builds a table of the caller's `wire` schema, and returns it [`Tagged`] with the union's variant of the same name.
macro_rules! tagged {
    ($builder:ident, $union:ident::$table:ident, $args:expr) => {{
        let args = $args;
        (wire::$union::$table, wire::$table::create($builder, &args).as_union_value())
    }};
}
pub(crate) use tagged;

/// Converts an enum to and from the enum of the same name and variants in a schema. `what` names it in errors.
macro_rules! same_variants {
    ($schema:ident::$name:ident, $what:literal: $($variant:ident),+) => {
        impl $name {
            #[inline]
            pub(crate) fn to_wire(self) -> $schema::$name {
                match self {
                    $($name::$variant => $schema::$name::$variant,)+
                }
            }

            #[inline]
            pub(crate) fn of_wire(code: $schema::$name) -> Result<$name, DecodeError> {
                match code {
                    $($schema::$name::$variant => Ok($name::$variant),)+
                    other => Err(DecodeError::UnknownVariant { what: $what, code: u64::from(other.0) }),
                }
            }
        }
    };
}

same_variants!(client::ReadConsistency, "read consistency": Linearizable, Follower, Stale);
same_variants!(client::WriteConsistency, "write consistency": Strong, Leader, Eventual);
same_variants!(client::MemberRole, "role of a member": Voter, Learner, Incoming, Outgoing);
same_variants!(client::MemberProgress, "progress of a member": Probe, Replicate, Snapshot);
same_variants!(peer::Purpose, "purpose": Messages, Snapshot, Identity);
same_variants!(frame::FrameKind, "frame type":
    ClientHello, HelloReply, Request, Reply, Error, PeerHello, PeerHelloReply, PeerMessages,
    SnapshotHeader, SnapshotAnswer, SnapshotChunk, SnapshotEnd, Challenge
);
