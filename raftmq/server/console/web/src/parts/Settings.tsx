// A form for the settings that the node declares. New settings appear automatically.

import { useId, useState } from "react";
import type { Request } from "../api/client";
import { useApi } from "../api/queries";
import type { SettingDescription } from "../api/schema";
import { Loaded } from "./Loaded";

/** The edited values by setting name. Unchanged settings are omitted. */
export type Edits = Record<string, string>;

export const wordsOf = (edits: Edits) => Object.entries(edits).map(([name, value]) => `${name}=${value}`);

const EXAMPLES: Record<string, string> = { milliseconds: "such as 90s, 2h, 7d", bytes: "such as 512MiB, 1GiB" };

interface Props {
  of: Request<"Monitoring.DescribeSettings">;
  edits: Edits;
  set: (edits: Edits) => void;
}

export function Settings({ of, edits, set }: Props) {
  const edit = ({ name, value: present }: SettingDescription, value: string) => {
    const { [name]: _, ...others } = edits;
    set(value === present ? others : { ...others, [name]: value });
  };
  return (
    <Loaded query={useApi("Monitoring.DescribeSettings", of, { every: of.topic ? 15 : 0 })}>
      {({ settings }) => (
        <div className="settings">
          {settings.map((setting) => (
            <Setting
              key={setting.name}
              setting={setting}
              typed={edits[setting.name]}
              isFixed={Boolean(of.topic) && !setting.alterable}
              set={(value) => edit(setting, value)}
            />
          ))}
        </div>
      )}
    </Loaded>
  );
}

/** The settings of a new resource, collapsed because most users want the defaults. */
export function FoldedSettings(props: Props) {
  const [isOpen, setOpen] = useState(false);
  const changed = Object.keys(props.edits).length;
  return (
    <details onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>Settings{changed > 0 && `: ${changed} changed`}</summary>
      {isOpen && <Settings {...props} />}
    </details>
  );
}

interface SettingProps {
  setting: SettingDescription;
  typed?: string;
  isFixed: boolean;
  set: (value: string) => void;
}

function Setting({ setting, typed, isFixed, set }: SettingProps) {
  const id = useId();
  const field = { id, value: typed ?? setting.value, disabled: isFixed, "aria-describedby": `${id}-help` };
  const help = setting.help.replace(/\[([^\]]*)\]\([^)]*\)/g, "$1").replaceAll("`", "");
  const values = setting.choices.length ? "" : setting.limits || EXAMPLES[setting.kind];
  const isOwn = setting.value !== setting.defaultValue;
  return (
    <div className={typed !== undefined ? "edited" : isOwn ? "own" : undefined}>
      <label htmlFor={id}>{setting.name}</label>
      {setting.choices.length ? (
        <select {...field} onChange={(event) => set(event.target.value)}>
          {setting.choices.map((choice) => (
            <option key={choice}>{choice}</option>
          ))}
        </select>
      ) : (
        <input {...field} autoComplete="off" spellCheck={false} onChange={(event) => set(event.target.value)} />
      )}
      <small id={`${id}-help`}>
        {help} {values && `Values: ${values}.`}
      </small>
    </div>
  );
}
