//! The operation of an HTTP request and the reason of its error, in the terms that all protocols share.

use crate::driver::meter::{Operation, Reason};
use crate::frontends::http::reply::Problem;
use crate::frontends::http::route::Route;

pub(super) fn operation_of(route: &Route) -> Operation {
    match route {
        Route::Transaction => Operation::Write,
        Route::GetJson(_) | Route::GetRaw(..) => Operation::Get,
        Route::SetJson | Route::SetForm | Route::PutRaw(..) => Operation::Set,
        Route::DeleteJson(..) | Route::DeleteRaw(..) => Operation::Delete,
        Route::Scan(_) | Route::Watch { .. } | Route::DeleteRange { .. } => Operation::Scan,
        Route::Page
        | Route::PageScript
        | Route::OpenApi
        | Route::Health
        | Route::Ready
        | Route::Status
        | Route::CanStop
        | Route::HotKeys
        | Route::Overview
        | Route::Metrics
        | Route::Cluster
        | Route::Options(_) => Operation::Other,
    }
}

/// Returns `None` for a missing key and for a condition that is false: in the other protocols, they are regular answers.
pub(super) fn reason_of(problem: &Problem) -> Option<Reason> {
    Some(match problem.kind() {
        (404, "no_key") | (412, _) => return None,
        (307, _) => Reason::Redirected,
        (401 | 403, _) => Reason::Denied,
        (409, _) => Reason::Conflict,
        (503, "unavailable") => Reason::Unavailable,
        (503, _) => Reason::Busy,
        (504, _) => Reason::Timeout,
        (507, _) => Reason::DiskFull,
        (500.., _) => Reason::Internal,
        _ => Reason::Invalid,
    })
}
