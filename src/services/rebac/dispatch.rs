//! Answers the requests about grants, tuples and the model.

use std::path::Path;

use nexus_kernel::util::cold::ColdSort;
use nexus_rebac::{Tuple, User};

use super::tuples::{self, file_object};
use super::{Rebac, parse_condition, parse_grantee};
use crate::api::{Action, GrantInfo, Request, Response, TupleText};
use crate::error::Result;
use crate::host::MountMap;
use crate::parts::{Call, Dispatch, Route, done};

impl Dispatch for Rebac {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let mounts = call.mounts;
        let route = match request {
            Request::Grant { user, relation, path, condition } => Route::change(move || {
                let (object, _) = call.file(path, Action::Share)?;
                let (user, condition) = (parse_grantee(user)?, parse_condition(condition.as_ref())?);
                self.write(vec![Tuple { object, relation: relation.clone(), user, condition }], &[]).map(done)
            }),
            Request::Revoke { user, relation, path } => Route::change(move || {
                let (object, _) = call.file(path, Action::Share)?;
                self.write(Vec::new(), &[(object, relation.clone(), parse_grantee(user)?)]).map(done)
            }),
            Request::ListGrants { path } => {
                Route::query(move || self.grants(&call.file(path, Action::Read)?.1, mounts).map(Response::Grants))
            }
            Request::GetModel => Route::query(|| self.model_text(&mut self.db.read()?).map(Response::Text)),
            Request::SetModel { text } => Route::change(|| self.set_model(text.as_deref()).map(done)),
            Request::WriteTuples { add, remove } => Route::change(|| {
                let parse =
                    |texts: &[TupleText]| texts.iter().map(|text| self.tuple(text, mounts)).collect::<Result<Vec<_>>>();
                let remove = parse(remove)?.into_iter().map(|tuple| (tuple.object, Some(tuple.relation), tuple.user));
                self.write(parse(add)?, &remove.collect::<Vec<_>>()).map(done)
            }),
            Request::Check { user, relation, object, context } => Route::query(|| {
                let user = user.parse()?;
                let object = self.parse_object(object, mounts)?;
                self.check(&user, relation, &object, context.as_deref(), mounts).map(Response::Verdict)
            }),
            Request::ListObjects { user, relation, kind, context } => Route::query(|| {
                self.list_objects(&user.parse()?, relation, kind, context.as_deref(), mounts).map(Response::Names)
            }),
            Request::ListRelated { object, relation, filter, context } => Route::query(|| {
                let object = self.parse_object(object, mounts)?;
                self.list_users(&object, relation, filter, context.as_deref()).map(Response::Names)
            }),
            _ => return None,
        };
        Some(route.needs(Rebac::NAME))
    }
}

impl Rebac {
    fn tuple(&self, text: &TupleText, mounts: &MountMap) -> Result<Tuple> {
        let object = self.parse_object(&text.object, mounts)?;
        let condition = parse_condition(text.condition.as_ref())?;
        Ok(Tuple { object, relation: text.relation.clone(), user: parse_grantee(&text.user)?, condition })
    }

    /// The grants on a file and on the directories above it, from the top down.
    fn grants(&self, path: &Path, mounts: &MountMap) -> Result<Vec<GrantInfo>> {
        let mut found = Vec::new();
        for path in path.ancestors() {
            let object = file_object(&self.tree.key(self.tree.resolve(path)?.node)?);
            found.extend(tuples::on(&mut self.db.read()?, &object)?.into_iter().map(|tuple| {
                GrantInfo {
                    user: match &tuple.user {
                        User::Userset(group, relation) if group.kind == "group" && relation == "member" => {
                            group.to_string()
                        }
                        user => user.to_string(),
                    },
                    relation: tuple.relation,
                    path: mounts.show(path),
                    condition: tuple
                        .condition
                        .map(|condition| (condition.name, serde_json::Value::from(condition.context).to_string())),
                }
            }));
        }
        found.cold_sort_by(|one, other| {
            (&one.path.0, &one.user, &one.relation).cmp(&(&other.path.0, &other.user, &other.relation))
        });
        Ok(found)
    }
}
