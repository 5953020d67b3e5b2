//! Requests for keys that another node leads: the node either forwards them, or redirects the client to the
//! leader.

use hyper::Uri;
use net::protocol::ReadConsistency;

use crate::driver::gateway::Gateway;
use crate::frontends::http::redirect::Elsewhere;
use crate::frontends::http::reply::Problem;
use crate::frontends::http::route::Route;
use crate::machine::directive::Space;

/// The client's choice between forwarding and redirection.
#[derive(Clone, Copy)]
pub(super) struct RedirectRequest<'a> {
    /// Path and query of the request, if the client asked for redirection.
    target: Option<&'a str>,
    /// The databases of the request, which decide the shard of a key.
    pub space: Space,
}

impl<'a> RedirectRequest<'a> {
    pub fn new(redirect: bool, uri: &'a Uri, space: Space) -> RedirectRequest<'a> {
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        RedirectRequest { target: redirect.then_some(target), space }
    }

    /// Returns a redirection if the request head contains the key, so that the body need not be read.
    pub(crate) fn redirect_early(self, gateway: &Gateway, route: &Route) -> Result<(), Problem> {
        let namespace = match route {
            Route::GetJson(read) | Route::GetRaw(read, _) => read.namespace,
            Route::PutRaw(_, options) | Route::DeleteJson(_, options) | Route::DeleteRaw(_, options) => {
                options.namespace
            }
            _ => return Ok(()),
        };
        route.key().map_or(Ok(()), |(key, consistency)| self.redirect(gateway, namespace, key, consistency))
    }

    /// Returns a redirection for a key, if it is needed. None is needed if this node should answer. None is
    /// possible if the shard has no known leader, or the leader has no HTTP port: then the request is
    /// forwarded, which waits for the end of an election.
    pub fn redirect(
        self,
        gateway: &Gateway,
        namespace: u8,
        key: &[u8],
        consistency: ReadConsistency,
    ) -> Result<(), Problem> {
        self.target.map_or(Ok(()), |_| {
            self.redirect_slot(gateway, self.space.owner_slot(namespace, key), consistency)
        })
    }

    /// Like [`Self::redirect`], for the shard of a slot.
    pub(crate) fn redirect_slot(
        self,
        gateway: &Gateway,
        slot: u16,
        consistency: ReadConsistency,
    ) -> Result<(), Problem> {
        let Some(target) = self.target else { return Ok(()) };
        let shard = gateway.shard_of_slot(slot);
        if gateway.reads(shard, consistency) {
            return Ok(());
        }
        let Some(leader) = gateway.leader_of(shard).filter(|leader| *leader != gateway.config().node.id)
        else {
            return Ok(());
        };
        let Some(address) = gateway.node(leader).and_then(|node| node.http_addr) else { return Ok(()) };
        let tls = gateway.config().security.credentials.tls.is_some();
        Err(Elsewhere { shard, epoch: gateway.epoch(), leader, address: &address, tls }.redirection(target))
    }
}
