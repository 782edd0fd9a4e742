package main

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "client/raftmqv1"
)

// A member of a consumer group: reads the topic, together with whoever else is in the group, until it has had `count`
// records. Each comes at least once: what was handled and not committed comes again, here or at another member. A member
// that was taken for dead is refused with UNKNOWN_MEMBER: then begin again, under another id.
func consume(
	ctx context.Context, conn *grpc.ClientConn, topic, group string, count int, handle func(*pb.Record),
) error {
	groups := pb.NewGroupsClient(conn)
	member := &pb.HeartbeatRequest{
		Group: group, MemberId: fmt.Sprintf("go-%d", time.Now().UnixNano()), Topics: []string{topic},
	}
	for done := 0; done < count; {
		// What the answer leaves out is not read any more, and the next call says so. To come round within the session, 30 s
		// unless said otherwise.
		told, err := groups.Heartbeat(ctx, member)
		if err != nil {
			return err
		}
		member.MemberEpoch, member.Owned = told.MemberEpoch, told.Assigned
		polled, err := groups.Poll(ctx, &pb.PollRequest{
			Group: group, MemberId: member.MemberId, MemberEpoch: member.MemberEpoch,
			MaxWait: durationpb.New(time.Second),
		})
		if err != nil {
			return err
		}
		if polled.Next == nil {
			continue // there was nothing within that second
		}
		for _, one := range polled.Records {
			handle(one.Record)
			done++
		}
		_, err = groups.CommitOffsets(ctx, &pb.CommitOffsetsRequest{
			Group: group, MemberId: member.MemberId, MemberEpoch: member.MemberEpoch,
			Offsets: []*pb.OffsetToCommit{polled.Next},
		})
		if err != nil {
			return err
		}
	}
	member.Leave = true
	_, err := groups.Heartbeat(ctx, member)
	return err
}
