package main

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
)

func (s *suite) users() {
	s.check("auth/users-and-roles", func(c check) {
		have(c.root.UserAdd(c.ctx, "guest", "one"))
		have(c.root.RoleAdd(c.ctx, "reader"))
		have(c.root.RoleGrantPermission(c.ctx, "reader", c.dir, clientv3.GetPrefixRangeEnd(c.dir), clientv3.PermissionType(clientv3.PermRead)))
		have(c.root.UserGrantRole(c.ctx, "guest", "reader"))
		have(c.client.Put(c.ctx, c.dir+"a", "1"))
		own := config("", "")
		own.Username, own.Password = "guest", "one"
		guest := have(clientv3.New(own))
		defer guest.Close()
		equal("a guest reads", have(guest.Get(c.ctx, c.dir+"a")).Count, int64(1))
		_, err := guest.Put(c.ctx, c.dir+"a", "2")
		refused(err, rpctypes.ErrPermissionDenied)
		equal("roles of the guest", have(c.root.UserGet(c.ctx, "guest")).Roles, []string{"reader"})
		equal("keys of the role", string(have(c.root.RoleGet(c.ctx, "reader")).Perm[0].Key), c.dir)
		equal("users", have(c.root.UserList(c.ctx)).Users, []string{"app", "guest", "root"})
		equal("roles", have(c.root.RoleList(c.ctx)).Roles, []string{"app", "reader", "root"})
		have(c.root.UserRevokeRole(c.ctx, "guest", "reader"))
		_, err = guest.Get(c.ctx, c.dir+"a")
		refused(err, rpctypes.ErrPermissionDenied)
		have(c.root.RoleRevokePermission(c.ctx, "reader", c.dir, clientv3.GetPrefixRangeEnd(c.dir)))
		have(c.root.RoleDelete(c.ctx, "reader"))
		have(c.root.UserDelete(c.ctx, "guest"))
	})
	s.check("auth/passwords", func(c check) {
		have(c.root.UserAdd(c.ctx, "passing", "one"))
		have(c.root.UserChangePassword(c.ctx, "passing", "two"))
		own := config("", "")
		own.Username, own.Password = "passing", "one"
		_, err := clientv3.New(own)
		refused(err, rpctypes.ErrAuthFailed)
		equal("a token", have(c.root.Authenticate(c.ctx, "passing", "two")).Token != "", true)
		have(c.root.UserDelete(c.ctx, "passing"))
		have(c.root.UserAddWithOptions(c.ctx, "certified", "", &clientv3.UserAddOptions{NoPassword: true}))
		have(c.root.UserDelete(c.ctx, "certified"))
	})
	s.check("auth/refused", func(c check) {
		_, err := c.client.UserAdd(c.ctx, "guest", "one")
		refused(err, rpctypes.ErrPermissionDenied)
		_, err = c.root.UserAdd(c.ctx, "app", "one")
		refused(err, rpctypes.ErrUserAlreadyExist)
		_, err = c.root.UserGet(c.ctx, "nobody")
		refused(err, rpctypes.ErrUserNotFound)
		_, err = c.root.RoleGet(c.ctx, "none")
		refused(err, rpctypes.ErrRoleNotFound)
		_, err = c.root.UserDelete(c.ctx, "root")
		refused(err, rpctypes.ErrInvalidAuthMgmt)
		nobody := have(clientv3.New(config("", "")))
		defer nobody.Close()
		_, err = nobody.Get(c.ctx, c.dir)
		refused(err, rpctypes.ErrUserEmpty)
	})
	s.check("auth/off-and-on", func(c check) {
		equal("it is on", have(c.root.AuthStatus(c.ctx)).Enabled, true)
		have(c.root.AuthDisable(c.ctx))
		nobody := have(clientv3.New(config("", "")))
		defer nobody.Close()
		have(nobody.Put(c.ctx, c.dir+"a", "1"))
		have(nobody.AuthEnable(c.ctx))
		// The client requests a new token, because the old one is no longer valid.
		equal("read", have(c.client.Get(c.ctx, c.dir+"a")).Count, int64(1))
	})
}

func (s *suite) maintenance() {
	s.check("maintenance/status", func(c check) {
		for _, endpoint := range c.root.Endpoints() {
			r := have(c.root.Status(c.ctx, endpoint))
			equal("leader, version, size", []bool{r.Leader != 0, r.Version != "", r.DbSize > 0, r.DbSizeInUse > 0,
				r.RaftIndex > 0, r.RaftAppliedIndex > 0, r.IsLearner}, []bool{true, true, true, true, true, true, false})
		}
	})
	s.check("maintenance/hashes", func(c check) {
		revision := have(c.client.Put(c.ctx, c.dir+"a", "1")).Header.Revision
		hashes := map[uint32]bool{}
		for _, endpoint := range c.root.Endpoints() {
			// The member may lag behind.
			for {
				r, err := c.root.HashKV(c.ctx, endpoint, revision)
				if errors.Is(err, rpctypes.ErrFutureRev) && c.ctx.Err() == nil {
					time.Sleep(50 * time.Millisecond)
					continue
				}
				hashes[have(r, err).Hash] = true
				break
			}
		}
		equal("different hashes", len(hashes), 1)
	})
	s.check("maintenance/alarms", func(c check) {
		equal("alarms", len(have(c.root.AlarmList(c.ctx)).Alarms), 0)
		have(c.root.AlarmDisarm(c.ctx, &clientv3.AlarmMember{}))
	})
	s.check("maintenance/snapshot", func(c check) {
		r := have(c.root.SnapshotWithVersion(c.ctx))
		defer r.Snapshot.Close()
		bytes := have(io.ReadAll(r.Snapshot))
		split := len(bytes) - sha256.Size
		equal("its checksum", [sha256.Size]byte(bytes[split:]), sha256.Sum256(bytes[:split]))
		equal("its version", r.Version != "", true)
		old := have(c.root.Snapshot(c.ctx))
		equal("the other call reads too", len(have(io.ReadAll(old))) > sha256.Size, true)
		must(old.Close())
	})
	s.check("maintenance/snapshot-to-a-file", func(c check) {
		own := asRoot()
		own.Endpoints = own.Endpoints[:1]
		have(snapshot.SaveWithVersion(c.ctx, zap.NewNop(), own, "saved.db"))
		equal("it has something", have(os.Stat("saved.db")).Size() > 0, true)
	})
	s.check("maintenance/defragment", func(c check) {
		for _, endpoint := range c.root.Endpoints() {
			have(c.root.Defragment(c.ctx, endpoint))
		}
		equal("it goes on", have(c.client.Put(c.ctx, c.dir+"a", "1")).Header != nil, true)
	})
	s.check("maintenance/move-leader", func(c check) { c.moveLeader() })
	s.check("maintenance/downgrade", func(c check) {
		have(c.root.Downgrade(c.ctx, clientv3.DowngradeValidate, "3.6.0"))
		_, err := c.root.Downgrade(c.ctx, clientv3.DowngradeValidate, "3.2.0")
		refused(err, rpctypes.ErrInvalidDowngradeTargetVersion)
		have(c.root.Downgrade(c.ctx, clientv3.DowngradeCancel, ""))
	})
	s.check("cluster/members", func(c check) {
		equal("members", fmt.Sprint(len(have(c.root.MemberList(c.ctx)).Members)), os.Getenv("SUITE_MEMBERS"))
		_, err := c.client.MemberRemove(c.ctx, 4711)
		refused(err, rpctypes.ErrPermissionDenied)
		// The learner never starts. This process occupies its ports.
		listener, other := have(net.Listen("tcp", "127.0.0.1:0")), have(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		defer other.Close()
		own := []string{"https://" + listener.Addr().String()}
		added, err := c.addLearner(own)
		must(err)
		equal("it learns", added.Member.IsLearner, true)
		id := added.Member.ID
		_, err = c.root.MemberPromote(c.ctx, id)
		refused(err, rpctypes.ErrMemberLearnerNotReady)
		// The ID is derived from the URLs and the time in seconds, which may be the same.
		if _, err = c.addLearner(own); !errors.Is(err, rpctypes.ErrMemberExist) {
			refused(err, rpctypes.ErrPeerURLExist)
		}
		have(c.root.MemberUpdate(c.ctx, id, []string{"https://" + other.Addr().String()}))
		have(c.root.MemberRemove(c.ctx, id))
		_, err = c.root.MemberRemove(c.ctx, id)
		refused(err, rpctypes.ErrMemberNotFound)
		equal("members after that", fmt.Sprint(len(have(c.root.MemberList(c.ctx)).Members)), os.Getenv("SUITE_MEMBERS"))
	})
	s.check("cluster/sync-endpoints", func(c check) {
		own := have(clientv3.New(asRoot()))
		defer own.Close()
		must(own.Sync(c.ctx))
		equal("endpoints", len(own.Endpoints()) > 0, true)
		have(own.Get(c.ctx, c.dir+"a"))
	})
}

// addLearner adds a learner. It repeats the call until the contacted member has been connected to all
// others for five seconds. Each call may reach another member.
func (c check) addLearner(urls []string) (*clientv3.MemberAddResponse, error) {
	for {
		added, err := c.root.MemberAddAsLearner(c.ctx, urls)
		if !errors.Is(err, rpctypes.ErrUnhealthy) || c.ctx.Err() != nil {
			return added, err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// moveLeader transfers the leadership. It repeats the call until it reaches the leader, because a
// proxy chooses the member.
func (c check) moveLeader() {
	before := have(c.root.Status(c.ctx, c.root.Endpoints()[0])).Leader
	var transferee uint64
	for id := range strings.SplitSeq(os.Getenv("SUITE_MEMBER_IDS"), ",") {
		if member := have(strconv.ParseUint(id, 10, 64)); member != before {
			transferee = member
		}
	}
	for try := range 20 {
		own := asRoot()
		own.Endpoints = own.Endpoints[try%len(own.Endpoints):][:1]
		one := have(clientv3.New(own))
		_, err := one.MoveLeader(c.ctx, transferee)
		one.Close()
		if !errors.Is(err, rpctypes.ErrNotLeader) {
			must(err)
			for have(c.root.Status(c.ctx, c.root.Endpoints()[0])).Leader != transferee {
				time.Sleep(50 * time.Millisecond)
			}
			return
		}
	}
	// The gRPC proxy stays connected to one member, which in this case was never the leader.
	equal("nobody was the leader, and the way there", os.Getenv("SUITE_THROUGH"), "grpc-proxy")
}
