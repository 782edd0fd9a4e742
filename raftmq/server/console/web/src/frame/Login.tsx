// The login form of a cluster that enforces ACLs.

import { useMutation } from "@tanstack/react-query";
import { post } from "../api/client";
import { queries, type Session } from "../api/queries";
import { Input, useFields } from "../parts/Fields";
import { Failure } from "../parts/Loaded";
import { loginFailure, setLoginDetails, startLogin } from "./openid";

export function Login({ session: { cluster, providers = [], endReason } }: { session: Session }) {
  const failure = loginFailure.useValue();
  const [values, field] = useFields({ user: "", password: "" });
  const login = useMutation({
    mutationFn: () => post("login", values),
    onMutate: () => loginFailure.set(null),
    onError: loginFailure.set,
    onSuccess: () => {
      // Discard the previous user's data.
      setLoginDetails(null);
      return queries.resetQueries();
    },
  });
  const redirect = useMutation({
    mutationFn: startLogin,
    onMutate: () => loginFailure.set(null),
    onError: loginFailure.set,
  });
  return (
    <main className="centered">
      <form
        className="stack"
        onSubmit={(event) => {
          event.preventDefault();
          login.mutate();
        }}
      >
        <h1 className="brand">
          <b>raftmq</b> <span>{cluster}</span>
        </h1>
        {endReason && !failure && <p className="note sentence">{endReason}.</p>}
        {providers.map(({ issuer, name }) => (
          <button
            key={issuer}
            className="main"
            type="button"
            disabled={redirect.isPending}
            onClick={() => redirect.mutate(issuer)}
          >
            Log in with {name}
          </button>
        ))}
        <Input label="User" autoComplete="username" required autoFocus={!providers.length} {...field("user")} />
        <Input label="Password" type="password" autoComplete="current-password" required {...field("password")} />
        <button className={providers.length ? undefined : "main"} type="submit" disabled={login.isPending}>
          Log in
        </button>
        <Failure error={failure} />
      </form>
    </main>
  );
}
