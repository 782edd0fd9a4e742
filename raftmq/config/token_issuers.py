"""The entries of ``permissions.tokens`` in cluster.yml. The docstrings of the fields are the manual's reference."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations
from pathlib import Path
from typing import Annotated, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from raftmq.common.auth.acl_rules import EVERYONE, Rule
from raftmq.common.auth.principals import user_name_problem
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.auth.sessions import COOKIE_LIFETIME_S, GROUPS_MAX
from raftmq.common.auth.token_groups import token_groups
from raftmq.common.auth.token_identity import Issuer
from raftmq.config.field_types import Model, OptionalPath, beside_the_file
from raftmq.core.metadata.acls import check_can_match, check_rule
from raftmq.errors import InvalidArgument

Text = Annotated[str, Field(min_length=1)]
Texts = Annotated[tuple[Text, ...], Field(strict=False, max_length=1000)]


class RoleGrant(Model):
    """A role for the members of one of the issuer's groups."""

    members_of: Text
    """The name of the group, exactly as it appears in the claim."""
    role: Literal["administrator", "operator", "producer", "consumer", "monitoring"]
    """The role, as in `raftmq acl grant`: `administrator`, `operator`, `producer`, `consumer` or `monitoring`."""
    topics: Texts = ()
    """The names or prefixes of a producer's or consumer's topics."""
    groups: Texts = ()
    """The names or prefixes of a consumer's consumer groups and queue groups."""
    exchanges: Texts = ()
    """The names or prefixes of a producer's exchanges."""

    def rules(self) -> list[Rule]:
        return rules_of(Role(self.role), EVERYONE, self.topics, self.groups, self.exchanges)

    @model_validator(mode="after")
    def _check_rules(self) -> Self:
        for rule in self.rules():
            try:
                check_rule(rule, "")
                check_can_match(rule, "")
            except InvalidArgument as error:
                raise ValueError(f"'{rule.name}': {error.message}") from None
        return self


class TokenRoles(Model):
    """The mapping from the groups in a token to roles."""

    claim: Text = "groups"
    """The claim that lists the user's groups. Dots lead into nested claims, as in `realm_access.roles`."""
    grants: Annotated[tuple[RoleGrant, ...], Field(strict=False, max_length=GROUPS_MAX)]
    """The roles of the groups. They add to the user's own ACLs, and deny rules override them."""


def _check_redirect_url(url: str) -> str:
    parts = urlsplit(url)
    if not (url.startswith("https://") and parts.hostname and parts.path.endswith("/")) or set(url) & set("?#@ "):
        raise ValueError("must be the https address of the console with a final slash, such as https://mq.example.com/")
    if parts.port == 443 or parts.netloc != parts.netloc.lower():
        raise ValueError("must be written as browsers do, with the host in lower case and without ':443'")
    return url


def _check_not_empty(urls: tuple[str, ...]) -> tuple[str, ...]:
    """Unlike ``min_length``, this adds no second error to that of a wrong item."""
    if not urls:
        raise ValueError("there must be at least one")
    return urls


class ConsoleLogin(Model):
    """The console's registration as a client of an OpenID provider."""

    client_id: Text
    """The client id that the provider has issued for the console."""
    client_secret_file: OptionalPath = None
    """A file with the client secret, which is read at each login. Omit it for a public client."""
    redirect_urls: Annotated[
        tuple[Annotated[str, AfterValidator(_check_redirect_url)], ...],
        Field(strict=False, max_length=100),
        AfterValidator(_check_not_empty),
    ]
    """The addresses at which users open the console. Register the same ones with the provider."""
    scopes: Texts = ()
    """The scopes to request besides `openid`, such as `email` or `groups`."""
    name: Text | None = None
    """The provider's name on the login button. The default is the issuer's host name."""
    session_ms: Annotated[int, Field(ge=1000, le=COOKIE_LIFETIME_S * 1000)] = 3_600_000
    """How long a login lasts. The provider is not asked again during this time."""


def _check_prefix(prefix: str) -> str:
    if problem := user_name_problem(f"{prefix}name"):
        raise ValueError(problem)
    return prefix


class TokenIssuer(Model):
    """An identity provider whose JSON Web Tokens authenticate callers."""

    issuer: Text
    """The value of a token's `iss` claim."""
    audience: Text
    """One of the values of a token's `aud` claim. For another audience, add another entry with the same issuer."""
    keys: Text
    """An https address, or a file with public keys (PEM or a JSON Web Key Set) relative to the configuration."""
    claim: Text = "sub"
    """The claim that holds the user name. With `email`, a token must also have `email_verified: true`."""
    assume_email_verified: bool = False
    """Accepts an `email` without `email_verified`. Set it only if the provider verifies every address."""
    fallback_claim: Text | None = None
    """The claim that names a service, whose token lacks `claim`. Its user name is `service:` and the claim's value.
    `sub` applies only to tokens whose subject is their client."""
    prefix: Annotated[str, Field(max_length=64), AfterValidator(_check_prefix)]
    """The start of all user names from this issuer, such as `corp:`, which keeps them apart from other users. With
    `""`, a token can name any local user, including an administrator."""
    roles: TokenRoles | None = None
    """Grants roles to the members of the issuer's groups."""
    console: ConsoleLogin | None = None
    """Lets users log in to the console through this issuer, with OpenID Connect."""

    def to_issuer(self) -> Issuer:
        keys = self.keys if self.keys.startswith("https://") else Path(self.keys)
        roles = self.roles or TokenRoles(grants=())
        groups = token_groups(self.issuer, ((grant.members_of, grant.rules()) for grant in roles.grants))
        return Issuer(
            self.issuer,
            self.audience,
            keys,
            self.claim,
            roles.claim,
            groups,
            self.fallback_claim,
            self.prefix,
            self.assume_email_verified,
        )

    @model_validator(mode="before")
    @classmethod
    def _require_prefix(cls, entry: object) -> object:
        if isinstance(entry, dict) and entry.get("prefix") is None:
            raise ValueError(
                "'prefix' is required, so that a token cannot name a local user such as an administrator. Use one like "
                "'corp:', or '' to let the issuer's users share the names and ACLs of local users"
            )
        return entry

    @field_validator("keys")
    @classmethod
    def _resolve(cls, value: str, info: ValidationInfo) -> str:
        if value.startswith("https://"):
            return value
        if "://" in value:
            raise ValueError(
                "must be a file or start with https://, because the keys could otherwise be replaced in transit"
            )
        return str(beside_the_file(Path(value), info))

    @model_validator(mode="after")
    def _check_console(self) -> Self:
        if self.console is not None and not (self.issuer.startswith("https://") and urlsplit(self.issuer).hostname):
            raise ValueError("'console' needs an issuer that is the https address of an OpenID provider")
        return self


def conflicting_entries(tokens: Sequence[TokenIssuer]) -> Iterator[str]:
    """Report entries for one issuer that cannot both apply. Sessions and forwarded calls name only the issuer."""
    for (first, earlier), (position, entry) in combinations(enumerate(tokens), 2):
        if earlier.issuer != entry.issuer:
            continue
        path = f"permissions.tokens[{position}]"
        other = f"tokens[{first}] has the same issuer"
        if earlier.audience == entry.audience:
            yield f"{path}.audience: {other} and audience, so only one of them could apply"
        if earlier.roles and entry.roles and earlier.roles.grants != entry.roles.grants:
            yield f"{path}.roles: {other} and other grants, but a group must have the same roles in both"
        if earlier.console and entry.console:
            yield f"{path}.console: {other}, and only one of them can have 'console'"
