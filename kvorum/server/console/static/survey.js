// Finds the leases, locks and elections of the Leases page, with a limited number of calls. It draws nothing.

import * as api from "/console/api.js";
import { fromBase64 } from "/console/bytes.js";

export const PAGE = 100;
const AT_ONCE = 8;
const KEYS_A_CALL = 1000;
const KEYS_A_SEARCH = 10_000;
const LEASES_A_REFRESH = 20; // so that an open page uses little of a tenant's rate limit
const OF_LEASE = /\/([0-9a-f]{1,16})$/;
const MIN_GENERATED_DIGITS = 8; // of a lease ID that a server has chosen
const NOT_FOUND = 5;
export const PERMISSION_DENIED = 7;

const hex = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);

const nameOf = (key) => key.slice(0, key.lastIndexOf("/"));

/** Orders decimal IDs. etcd lists leases by expiry, so its order changes with each renewal. */
const byNumber = (one, other) => one.length - other.length || (one < other ? -1 : 1);

/** What is known of the leases and locks. Run one of its methods at a time. */
export class Survey {
  /** The IDs of all leases. For a prefix tenant, which cannot list them, those that its keys name. */
  ids = [];
  /** The names of locks and elections. */
  names = new Set();
  searchedKeys = 0;
  searchError = "";
  #isTenant;
  #chosen;
  #signal;
  #mostLeases = PAGE;
  #mostKeys = KEYS_A_SEARCH;
  #read = new Map(); // ID -> {id, ttl, grantedTtl, keys}, or null without permission; least recently read first
  #unsearched = "\0"; // the key at which the search resumes; null at the end
  #searchedAt = 0; // a revision
  #namedByKeys = new Set();
  #ended = new Set(); // IDs that keys name, but which are no leases

  /** The lease with the ID `chosen`, if any, comes first. */
  constructor(isTenant, chosen, signal) {
    this.#isTenant = isTenant;
    this.#chosen = chosen;
    this.#signal = signal;
  }

  /** The leases that have been read, in the order of `ids`. */
  get leases() {
    return this.#wanted.map((id) => this.#read.get(id)).filter(Boolean);
  }

  /** The number of leases with keys that the user may not read. */
  get unreadable() {
    return this.#wanted.filter((id) => this.#read.get(id) === null).length;
  }

  get hasMoreLeases() {
    return this.ids.length > this.#mostLeases;
  }

  get hasSearchedAllKeys() {
    return this.#unsearched === null;
  }

  get hasFoundAllLocks() {
    return this.hasSearchedAllKeys || this.#hasReadAllLeases;
  }

  get #wanted() {
    return this.ids.slice(0, this.#mostLeases);
  }

  get #hasReadAllLeases() {
    return !this.#isTenant && !this.hasMoreLeases && !this.unreadable;
  }

  /** Lists the leases, reads the new ones and some others, and searches the keys if that can find further locks. */
  async refresh() {
    if (this.#isTenant) await this.#searchAgain();
    await this.#list();
    const known = [...this.#read.keys()];
    await this.#readLeases(known.slice(0, LEASES_A_REFRESH));
    const hasFreshKeys = this.#hasReadAllLeases && known.length <= LEASES_A_REFRESH;
    if (this.#isTenant || hasFreshKeys) return;
    try {
      await this.#searchAgain();
      this.searchError = "";
    } catch (error) {
      if (this.#signal.aborted) throw error;
      this.searchError = error.message;
      this.#unsearched = "\0";
      this.#searchedAt = 0;
    }
  }

  async readMoreLeases() {
    this.#mostLeases += PAGE;
    await this.#readLeases([]);
  }

  async searchMoreKeys() {
    this.#mostKeys = this.searchedKeys + KEYS_A_SEARCH;
    await this.#search();
    if (!this.#isTenant) return;
    await this.#list();
    await this.#readLeases([]);
  }

  /** Leaves out a lease that has ended. */
  forget(id) {
    this.ids = this.ids.filter((one) => one !== id);
    this.#read.delete(id);
    if (this.#isTenant) this.#ended.add(id);
  }

  async #list() {
    const listed = this.#isTenant ? [...this.#namedByKeys, ...(this.#chosen ? [this.#chosen] : [])] : ((await api.call("lease/leases", {}, this.#signal)).leases ?? []).map(({ ID }) => ID);
    const ids = new Set(listed.filter((id) => !this.#ended.has(id)));
    const first = ids.delete(this.#chosen) ? [this.#chosen] : [];
    this.ids = [...first, ...[...ids].sort(byNumber)];
    const wanted = new Set(this.#wanted);
    for (const id of this.#read.keys()) if (!wanted.has(id)) this.#read.delete(id);
  }

  /** Reads these leases again, and those of the wanted ones that have not been read. */
  async #readLeases(again) {
    const ids = [...again, ...this.#wanted.filter((id) => !this.#read.has(id))];
    const replies = await inParallel(ids, (id) => api.call("lease/timetolive", { ID: id, keys: true }, this.#signal));
    replies.forEach((reply, at) => this.#record(ids[at], reply));
  }

  #record(id, reply) {
    this.#read.delete(id);
    if (reply === null) return void this.#read.set(id, null);
    if (reply === undefined || Number(reply.TTL ?? 0) < 0) return this.forget(id);
    const keys = (reply.keys ?? []).map(fromBase64).sort();
    const suffix = `/${hex(id)}`;
    for (const key of keys) if (key.endsWith(suffix)) this.names.add(nameOf(key));
    this.#read.set(id, { id, ttl: reply.TTL ?? 0, grantedTtl: reply.grantedTTL ?? 0, keys });
  }

  /** Repeats the search from the first key, unless nothing has been written since. */
  async #searchAgain() {
    const { revision } = await api.range("\0", "", { count_only: true }, this.#signal);
    if (revision === this.#searchedAt) return;
    this.#unsearched = "\0";
    this.searchedKeys = 0;
    this.#namedByKeys.clear();
    await this.#search();
    this.#searchedAt = revision;
    this.#ended.clear();
  }

  /** Finds locks without a call for each lease: their keys end in their lease ID. */
  async #search() {
    const listed = new Set(this.ids);
    while (this.#unsearched !== null && this.searchedKeys < this.#mostKeys) {
      const { kvs, more } = await api.range(this.#unsearched, "\0", { limit: KEYS_A_CALL, keys_only: true }, this.#signal);
      for (const { key, lease } of kvs) {
        const [, digits] = OF_LEASE.exec(key) ?? [];
        if (!digits) continue;
        const id = BigInt.asIntN(64, BigInt(`0x${digits}`)).toString();
        if (lease === id || listed.has(id)) this.names.add(nameOf(key));
        if (this.#isTenant && (lease === id || digits.length >= MIN_GENERATED_DIGITS)) this.#namedByKeys.add(id);
      }
      this.searchedKeys += kvs.length;
      this.#unsearched = more ? `${kvs.at(-1).key}\0` : null;
    }
  }
}

/** A result is null if the user lacks permission, and undefined if the item no longer exists. */
export async function inParallel(items, work) {
  const results = new Array(items.length);
  let next = 0;
  const worker = async () => {
    while (next < items.length) {
      const at = next++;
      try {
        results[at] = await work(items[at]);
      } catch (error) {
        if (error.code !== NOT_FOUND && error.code !== PERMISSION_DENIED) throw error;
        results[at] = error.code === PERMISSION_DENIED ? null : undefined;
      }
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE }, worker));
  return results;
}
