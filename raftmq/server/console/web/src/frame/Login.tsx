// The login form of a cluster that enforces ACLs.

import { useMutation } from "@tanstack/react-query";
import { post } from "../api/client";
import { queries } from "../api/queries";
import { Input, useFields } from "../parts/Fields";
import { Failure } from "../parts/Loaded";

export function Login({ cluster }: { cluster: string }) {
  const [values, field] = useFields({ user: "", password: "" });
  const login = useMutation({
    mutationFn: () => post("login", values),
    onSuccess: () => queries.resetQueries(), // discard the previous user's data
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
        <Input label="User" autoComplete="username" required autoFocus {...field("user")} />
        <Input label="Password" type="password" autoComplete="current-password" required {...field("password")} />
        <button className="main" type="submit" disabled={login.isPending}>
          Log in
        </button>
        <Failure error={login.error} />
      </form>
    </main>
  );
}
