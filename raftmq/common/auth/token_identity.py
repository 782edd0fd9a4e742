"""Derives a user from the verified claims of a token. Every listener and the console call `identity_of`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Any

from raftmq.common.auth.principals import Caller, user_name_problem
from raftmq.common.auth.token_groups import TokenGroup, claimed_names
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import Unauthenticated

SERVICE = "service:"
"""The start of a name from the fallback claim, so that a service and a person cannot have the same name."""

Claims = Mapping[str, Any]


@frozen
class Issuer:
    """A trusted token issuer, and how its tokens for one audience map to users. See ``TokenIssuer`` for the fields."""

    issuer: str
    audience: str
    keys: str | Path
    claim: str = "sub"
    groups_claim: str = "groups"
    groups: Mapping[str, TokenGroup] = field(default_factory=dict, compare=False)
    """The issuer's groups that have roles, by name."""
    fallback_claim: str | None = None
    prefix: str = ""
    assume_email_verified: bool = False


@frozen
class Identity:
    name: str
    expires_s: int
    """The expiry time, in seconds since the Unix epoch."""
    groups: frozenset[TokenGroup] = frozenset()
    """The user's groups that have roles."""
    group_names: tuple[str, ...] = ()
    """All groups that the token names."""
    warning: str = ""
    """Why the user may lack groups, or "" if nothing suggests that."""

    @property
    def caller(self) -> Caller:
        return Caller.user(self.name, 0, self.groups)


def identity_of(claims: Claims, issuer: Issuer, *, may_be_service: bool = True) -> Identity:
    """Raise Unauthenticated unless the issuer vouches for a valid user name.

    Only a service gets its name from the fallback claim. A person can get a token without the name claim by asking for
    fewer scopes, and deny rules for their name would not match it. So a token that may be a person's is never named by
    ``sub``, which every person has, and under another fallback claim it gets no roles from its groups.
    """
    may_be_person = not _is_client_token(claims)
    has_fallback = may_be_service and not (may_be_person and issuer.fallback_claim == "sub")
    name = _user_name(claims, issuer, issuer.fallback_claim if has_fallback else None)
    names = claimed_names(claims, issuer.groups_claim)
    groups = frozenset(issuer.groups[name] for name in names if name in issuer.groups)
    if may_be_person and claims.get(issuer.claim) is None:
        groups = frozenset()
    warning = _describe_group_overage(claims, issuer.groups_claim) if issuer.groups and not names else ""
    return Identity(name, int(claims["exp"]), groups, names, warning)


def _is_client_token(claims: Claims) -> bool:
    """Return whether the token's subject is the client that requested it (RFC 9068, section 2.2), or is missing.

    Okta names the client in ``cid``. Auth0 names it in ``azp``, and appends ``@clients`` to the subject.
    """
    subject = claims.get("sub")
    clients = [claims.get(claim) for claim in ("client_id", "cid", "azp")]
    return subject is None or (isinstance(subject, str) and subject.removesuffix("@clients") in clients)


def _user_name(claims: Claims, issuer: Issuer, fallback_claim: str | None) -> str:
    claim = issuer.claim
    marker = ""
    if claims.get(claim) is None and fallback_claim is not None:
        claim = fallback_claim
        marker = SERVICE
    value = claims.get(claim)
    if value is None:
        wanted = " or ".join(f"'{claim_name}'" for claim_name in (issuer.claim, fallback_claim) if claim_name)
        raise Unauthenticated(f"the token has no claim {wanted} for the user name: check its scopes")
    name = f"{issuer.prefix}{marker}{value}"
    if not isinstance(value, str) or not value or user_name_problem(name):
        raise Unauthenticated(f"the token's claim '{claim}' is not a valid user name")
    if issuer.fallback_claim is not None and not marker and value.startswith(SERVICE):
        raise Unauthenticated(f"the token's claim '{claim}' begins with '{SERVICE}', which is reserved for services")
    if claim == "email" and _is_email_unverified(claims):
        raise Unauthenticated("the provider has not verified the user's email address", metadata={"user": name})
    if claim == "email" and "email_verified" not in claims and not issuer.assume_email_verified:
        raise Unauthenticated(
            "the token has no claim 'email_verified': have the provider send it, or set 'assume_email_verified' for "
            "this issuer if the provider verifies every address",
            metadata={"user": name},
        )
    return name


def _is_email_unverified(claims: Claims) -> bool:
    """Return whether the claims say so. Some providers send the claim as a string."""
    return claims.get("email_verified", True) not in (True, "true")


def _describe_group_overage(claims: Claims, claim: str) -> str:
    """Describe the marker that Entra ID sends in place of more than 200 groups, or return "" if there is none."""
    elsewhere = claims.get("_claim_names")
    if isinstance(elsewhere, Mapping) and claim in elsewhere:
        marker = "_claim_names"
    elif claim == "groups" and claims.get("hasgroups"):
        marker = "hasgroups"
    else:
        return ""
    return (
        f"the provider sent the group overage marker '{marker}' instead of the groups, as Entra ID does for a user "
        "with more than 200. Configure it to send only the groups that are assigned to this application"
    )


def lacks_user_name_claims(claims: Claims, issuer: Issuer) -> bool:
    """Return whether an ID token leaves out the user name, or whether an email address is verified."""
    return claims.get(issuer.claim) is None or (issuer.claim == "email" and "email_verified" not in claims)


def lacks_groups(claims: Claims, issuer: Issuer) -> bool:
    """Return whether an ID token leaves out groups that could give roles, and that UserInfo may have."""
    claim = issuer.groups_claim
    return bool(issuer.groups) and not claimed_names(claims, claim) and not _describe_group_overage(claims, claim)


def with_user_info(claims: Claims, user_info: Claims) -> Claims:
    """Add the claims that an ID token lacks from a UserInfo response (OpenID Connect Core, section 5.3.2).

    Raises Unauthenticated if the response is about another user.
    """
    if "sub" not in claims or user_info.get("sub") != claims["sub"]:
        raise Unauthenticated("the provider's UserInfo response is about another user than the ID token")
    if claims.get("email") not in (None, user_info.get("email")) and not _is_email_unverified(user_info):
        user_info = {name: value for name, value in user_info.items() if name != "email_verified"}  # another address
    merged = {**user_info, **{name: value for name, value in claims.items() if value not in (None, [])}}
    if _is_email_unverified(claims) or _is_email_unverified(user_info):
        merged["email_verified"] = False
    return merged
