//! Names of earlier releases, which programs may still use.

use super::Mutation;

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "they stand for variants")]
impl Mutation {
    #[deprecated(note = "use `AcceptMovingKeys`")]
    pub const TakeCededKeys: Mutation = Mutation::AcceptMovingKeys;
    #[deprecated(note = "use `ServeMovedKeys`")]
    pub const ServeCutKeys: Mutation = Mutation::ServeMovedKeys;
    #[deprecated(note = "use `AckPastSplit`")]
    pub const AckOverCut: Mutation = Mutation::AckPastSplit;
    #[deprecated(note = "use `SplitForgetsSessions`")]
    pub const CutForgetsSessions: Mutation = Mutation::SplitForgetsSessions;
}
